"""What a forwarded command takes along: session token, database and user."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from everwrite.crdt.database_keys import database_prefix
from everwrite.crdt.retirement import without_retired
from everwrite.crdt.tokens import decode_token, encode_token
from everwrite.replica.repair.read_repair import seen_by_writers
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.request_flags import CONTEXT
from tests.support.doubles.leased import Leased
from tests.support.doubles.leveled import silent
from tests.support.native import MemoryFiles
from tests.support.serving import Peer, request, ticking
from tests.support.stores import open_store


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leased]:
    with ticking(tmp_path / "leader", encode_token=encode_token) as host:
        node = Leased(host)
        node.lead()
        yield node


@pytest.fixture
def follower(tmp_path: Path) -> Iterator[Leased]:
    with ticking(tmp_path / "follower") as host:
        node = Leased(host)
        node.follow(1)
        yield node


def token_in(reply: bytes) -> dict[int, int]:
    return decode_token(reply.split(b"\r\n")[1])


def begin(node: Leased, peer: Peer, positions: dict[int, int]) -> None:
    peer.send(request("EW.TOKEN", encode_token(positions)))
    node.tick(lambda: not silent(peer))
    assert peer.reply() == b"+OK\r\n"


def test_a_token_names_a_write_once_it_is_acknowledged(leader: Leased) -> None:
    store = leader.host.store
    with leader.host.connect() as peer:
        begin(leader, peer, {})
        peer.send(request("SET", "a", 1) + request("SET", "b", 2) + request("EW.TOKEN"))
        leader.tick(lambda: leader.count("clients_held"))
        assert store[b"b"] == b"2"
        leader.acknowledge()
        leader.tick()
        assert [peer.reply(), peer.reply()] == [b"+OK\r\n"] * 2
        assert token_in(peer.reply()) == {store.origin: store.last_timestamp}


def test_a_token_does_not_name_a_write_with_an_unknown_outcome(leader: Leased) -> None:
    with leader.host.connect() as peer:
        begin(leader, peer, {})
        peer.send(request("SET", "k", "v") + request("EW.TOKEN"))
        leader.tick(lambda: leader.count("clients_held"))
        leader.follow(1)
        leader.tick()
        assert peer.reply().startswith(b"-WRITETIMEOUT ")
        assert token_in(peer.reply()) == {}


def test_a_forwarded_write_records_the_token_and_extends_it(leader: Leased, follower: Leased) -> None:
    there, here = leader.host.store, follower.host.store
    here.put(b"question", b"?")
    for batch in here.changes(there.applied):
        there.apply(batch)
    before = {here.origin: here.last_timestamp}
    with follower.host.connect() as peer:
        begin(follower, peer, before)
        peer.send(request("SET", "answer", "!") + request("EW.TOKEN"))
        assert follower.carry_to(leader).flags == CONTEXT
        assert peer.reply() == b"+OK\r\n"
        assert token_in(peer.reply()) == {**before, there.origin: there.last_timestamp}
    assert seen_by_writers(there, [b"answer"]) == before


def test_a_forwarding_node_drops_retired_origins_from_its_token(leader: Leased, follower: Leased) -> None:
    there, earlier = leader.host.store, {}
    for store_id in (7, 8):
        files = MemoryFiles()
        for _ in range(2):
            old = open_store(store_id, files=(files := files.copy()))
            old.put(b"k", b"v")
            old.commit()
        earlier |= old.applied
        for batch in old.changes(there.applied):
            there.apply(batch)
    leader.frontend.retired = {origin: at for origin, at in earlier.items() if origin >> 16 == 7}
    follower.frontend.retired = {origin: at for origin, at in earlier.items() if origin >> 16 == 8}
    with follower.host.connect() as peer:
        begin(follower, peer, {})
        peer.send(request("GET", "k") + request("EW.TOKEN"))
        follower.carry_to(leader)
        assert peer.reply() == b"$1\r\nv\r\n"
        assert token_in(peer.reply()).keys() == {7 << 16 | 2, 8 << 16 | 2}


def test_the_reactor_shortens_tokens_as_python_does(leader: Leased) -> None:
    random = Random(1)

    def vector() -> dict[int, int]:
        origins = [store << 16 | incarnation for store in (1, 2, 3) for incarnation in (1, 2, 3, 4)]
        return {origin: random.randint(1, 3) for origin in random.sample(origins, random.randint(0, 12))}

    with leader.host.connect() as peer:
        for _ in range(200):
            leader.frontend.retired, token = vector(), vector()
            begin(leader, peer, token)
            peer.send(request("EW.TOKEN"))
            leader.tick(lambda: not silent(peer))
            assert token_in(peer.reply()) == without_retired(token, leader.frontend.retired)


def test_a_session_that_has_to_wait_does_not_hold_up_its_batch(leader: Leased, follower: Leased) -> None:
    waiting = []
    follower.host.deferred = lambda client, args: waiting.append(args)
    with follower.host.connect() as ahead, follower.host.connect() as other:
        begin(follower, ahead, {7 << 16: 1 << 20})
        begin(follower, other, {})
        ahead.send(request("SET", "k", "v"))
        other.send(request("GET", "k"))
        follower.tick(lambda: follower.count("forwards_waiting") == 2)
        while follower.sent:
            follower.carry_to(leader)
        assert other.reply() == b"$-1\r\n"
        assert waiting == [[b"SET", b"k", b"v"]]
        assert b"k" not in leader.host.store


def test_database_and_user_reach_the_node_that_runs_the_command(leader: Leased, follower: Leased) -> None:
    found = []

    def at_home(client, args):
        found.append((client.database, client.user, args))
        leader.frontend.reply(client.id, b"+OK\r\n")

    # A write to another region's keys is one that Python gets to see.
    leader.frontend.set_homes({b"far:": 2})
    at_home.home_of = lambda args: "eu"
    leader.host.deferred = at_home
    with follower.host.connect() as peer:
        follower.tick(lambda: follower.frontend.connected_clients)
        (client,) = follower.frontend.clients()
        client.database, client.user = 3, b"default"
        peer.send(b"SET far:k v\r\n")
        follower.carry_to(leader)
        assert peer.reply() == b"+OK\r\n"
    assert found == [(3, b"default", [b"SET", database_prefix(3) + b"far:k", b"v"])]


@pytest.mark.parametrize("context", [b"", b"\x00\x05ab", b"\x00\x00\x02", b"\x00\x00\x01short"])
def test_a_malformed_context_runs_nothing(leader: Leased, context: bytes) -> None:
    leader.frontend.batches.serve_forward(7, Level.ONE, 2, 0, request(context, "SET", "k", "v"), flags=CONTEXT)
    leader.tick(lambda: leader.served)
    assert leader.served[0][1] == b"-ERR the context of a forwarded command is malformed\r\n"
    assert b"k" not in leader.host.store
