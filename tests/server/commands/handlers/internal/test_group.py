"""EW.GROUP: commands that run, and replicate, as one."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from everwrite.api.database import open_database
from everwrite.crdt.digest import partition_of
from tests.support.doubles.leased import ALL, BITS, Leased
from tests.support.serving import Serving, request, served, ticking


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Serving]:
    with served(tmp_path / "served") as running:
        yield running


def test_each_command_sees_the_ones_before_and_an_error_undoes_nothing(host: Serving) -> None:
    commands = request("SET", "a", 1) + request("SADD", "a", "m") + b"INCR a\r\n" + request("MGET", "a", "b")
    with host.connect() as peer:
        reply = peer.ask("EW.GROUP", commands, "b", "a")
    assert reply.startswith(b"*4\r\n+OK\r\n-WRONGTYPE ")
    assert reply.endswith(b"\r\n:2\r\n*2\r\n$1\r\n2\r\n$-1\r\n")


def test_another_store_gets_all_of_a_group_or_nothing(host: Serving, tmp_path: Path) -> None:
    commands = (
        request("MSET", "a", 1, "b", 2) + request("SET", "c", 3) + request("DEL", "a", "x") + request("INCR", "b")
    )
    with host.connect() as peer:
        assert peer.ask("EW.GROUP", commands, *"abcx") == b"*4\r\n+OK\r\n+OK\r\n:1\r\n:3\r\n"
    stream = host.store.open_stream({})
    with open_database(tmp_path / "other") as other:
        other.apply(stream.next_batch(1))
        assert dict(other) == {b"b": b"3", b"c": b"3"}
    stream.close()


@pytest.mark.parametrize(
    ("last", "error"),
    [
        (request("SET", "other", 1), b"the key 'other' is not declared"),
        (request("NOSUCH", "k"), b"'NOSUCH' cannot be part of a group"),
        (request("PING"), b"'PING' cannot be part of a group"),
        (request("EW.CAS", "k", 1, 2), b"'EW.CAS' cannot be part of a group"),
        (request("EW.GROUP", "", "k"), b"'EW.GROUP' cannot be part of a group"),
        (request("GET"), b"wrong number of arguments for 'get'"),
        (request("GET", "k")[:-1], b"not a sequence of whole commands"),
    ],
)
def test_a_group_with_a_bad_command_runs_none(host: Serving, last: bytes, error: bytes) -> None:
    with host.connect() as peer:
        reply = peer.ask("EW.GROUP", request("SET", "k", 1) + last, "k")
    assert reply.startswith(b"-ERR ")
    assert error in reply
    assert len(host.store) == 0


def test_a_group_is_forwarded_whole_and_waits_for_one_leader(tmp_path: Path) -> None:
    group = request("EW.GROUP", request("INCR", "a") + request("INCR", "b"), "a", "b")
    with ticking(tmp_path / "one") as one, ticking(tmp_path / "two") as two, two.connect() as peer:
        leader, follower = Leased(one), Leased(two)
        leader.lead()
        follower.follow(1)
        peer.send(group)
        assert follower.carry_to(leader).text == group
        assert peer.reply() == b"*2\r\n:1\r\n:1\r\n"
        apart = 1 << partition_of(b"a", BITS)
        follower.frontend.cluster.set_leaders(True, (0, 0, 0, 0), {1: apart, 2: ALL & ~apart}, {})
        peer.send(group)
        follower.tick(lambda: follower.count("forwards_waiting"))
        assert not follower.sent
        follower.follow(1)
        follower.carry_to(leader)
        assert peer.reply() == b"*2\r\n:2\r\n:2\r\n"
