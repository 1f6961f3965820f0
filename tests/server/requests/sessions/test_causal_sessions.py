"""Sessions at one node: what a connection with a token waits for, is told, and what it is refused with."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from everwrite.crdt.tokens import decode_token, encode_token
from everwrite.replica.repair.read_repair import write_after
from everwrite.server.replication.protocol.identity.expulsions import expel
from tests.support.serving import Peer, Serving, served

ELSEWHERE = 0xABCD0001


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Serving]:
    with served(tmp_path) as host:
        yield host


def token_of(peer: Peer) -> dict[int, int]:
    """What the connection's session has seen."""
    return decode_token(peer.ask("EW.TOKEN").split(b"\r\n")[1])


def test_the_token_names_what_was_read_and_written_and_nothing_else(host: Serving) -> None:
    with host.connect() as peer, host.connect() as other:
        assert peer.ask("EW.TOKEN", "") == b"+OK\r\n"
        assert token_of(peer) == {}
        assert peer.ask("SET", "a", "1") == b"+OK\r\n"
        written = host.store.last_timestamp
        assert token_of(peer) == {host.store.origin: written}
        assert other.ask("SET", "b", "2") == b"+OK\r\n"
        assert peer.ask("GET", "a") == b"$1\r\n1\r\n"
        assert token_of(peer) == {host.store.origin: written}
        assert peer.ask("MGET", "a", "b", "none") == b"*3\r\n$1\r\n1\r\n$1\r\n2\r\n$-1\r\n"
        assert token_of(peer) == {host.store.origin: host.store.last_timestamp}


def test_without_a_session_the_token_names_all_that_the_node_has(host: Serving) -> None:
    with host.connect() as peer:
        peer.ask("SET", "a", "1")
        assert token_of(peer) == dict(host.store.applied)
        peer.ask("SET", "a", "2")
        assert token_of(peer) == {host.store.origin: host.store.last_timestamp}


@pytest.mark.slow
def test_what_lacks_is_waited_for_and_named_and_nothing_is_done(host: Serving) -> None:
    with host.connect() as peer, host.connect() as other:
        wanted = {ELSEWHERE: 99}
        assert peer.ask("EW.TOKEN", encode_token(wanted)) == b"+OK\r\n"
        for command in (("SET", "k", "v"), ("GET", "k"), ("DEL", "k", "l")):
            reply = peer.ask(*command)
            assert reply.startswith(b"-BEHIND ")
            assert b"(origin 00000000abcd0001, wanted 99, held 0)" in reply
            # What to do if that doesn't end.
            assert b"begin a new session" in reply
        assert other.ask("GET", "k") == b"$-1\r\n"
        # What has no keys isn't held up, and neither is the end of it.
        assert peer.ask("PING") == b"+PONG\r\n"
        assert token_of(peer) == wanted
        assert peer.ask("EW.TOKEN", "") == b"+OK\r\n"
        assert peer.ask("SET", "k", "v") == b"+OK\r\n"


@pytest.mark.slow
def test_nobody_waits_for_what_an_expelled_store_never_sent(host: Serving) -> None:
    write_after(host.store, [b"k"], {ELSEWHERE: 99})
    with host.connect() as peer:
        peer.ask("SET", "k", "v")
        peer.ask("EW.TOKEN", "")
        assert peer.ask("GET", "k") == b"$1\r\nv\r\n"
        assert token_of(peer)[ELSEWHERE] == 99
        assert peer.ask("GET", "k").startswith(b"-BEHIND ")
        expel(host.store, "far", {ELSEWHERE >> 16: "far-0"})
        peer.ask("EW.TOKEN", "")
        for _ in range(2):
            assert peer.ask("GET", "k") == b"$1\r\nv\r\n"
            assert ELSEWHERE not in token_of(peer)


def test_errors_are_those_of_the_command_and_not_seen(host: Serving) -> None:
    with host.connect() as peer, host.connect() as other:
        other.ask("SADD", "set", "m")
        peer.ask("EW.TOKEN", "")
        assert peer.ask("GET", "set").startswith(b"-WRONGTYPE ")
        assert peer.ask("GET").startswith(b"-ERR wrong number of arguments")
        assert peer.ask("GET", "k" * 70_000).startswith(b"-ERR key is too long")
        assert peer.ask("NONSENSE", "k").startswith(b"-ERR unknown command")
        assert token_of(peer) == {}
        for bad in ("x", "AAAA", encode_token({1: 2})[:-1]):
            assert peer.ask("EW.TOKEN", bad).startswith(b"-ERR this is no session token")
        assert peer.ask("EW.TOKEN", "a", "b").startswith(b"-ERR wrong number of arguments")


def test_a_pipeline_of_a_session_is_answered_in_order(host: Serving) -> None:
    with host.connect() as peer:
        peer.ask("EW.TOKEN", "")
        once = ("EW.ONCE", "i" * 16, "INCR", "n")
        replies = [peer.ask(*command) for command in (once, once, ("INCR", "n"), ("PING",), ("DBSIZE",))]
        assert replies[:4] == [b":1\r\n", b":1\r\n", b":2\r\n", b"+PONG\r\n"]
        peer.ask("HELLO", 3)
        assert peer.ask("HGETALL", "none") == b"%0\r\n"
        assert peer.ask("RESET") == b"+RESET\r\n"
        assert token_of(peer) == dict(host.store.applied)
