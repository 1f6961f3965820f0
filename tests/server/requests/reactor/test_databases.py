"""Every step of a request's path sees the keys of the connection's database, and of no other."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from everwrite.crdt.database_keys import database_prefix
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.request_flags import CONTEXT
from tests.support.differential import Error
from tests.support.doubles.leased import ALL, BITS, Leased
from tests.support.doubles.leveled import silent
from tests.support.regions import Region, regions
from tests.support.serving import Peer, request, ticking

ONE, TWO = database_prefix(1), database_prefix(2)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Region]:
    with regions(tmp_path, 1) as (region,):
        yield region


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leased]:
    with ticking(tmp_path / "leader") as host:
        node = Leased(host)
        node.lead()
        yield node


@pytest.fixture
def follower(tmp_path: Path) -> Iterator[Leased]:
    with ticking(tmp_path / "follower") as host:
        node = Leased(host)
        node.follow(1)
        yield node


def select(node: Leased, peer: Peer, database: int) -> None:
    peer.send(request("SELECT", database))
    node.tick(lambda: not silent(peer))
    assert peer.reply() == b"+OK\r\n"


def test_databases_do_not_see_each_other(node: Region) -> None:
    # These keys of database 0 lie on both sides of the reserved ranges.
    own = [b"\0", b"\0ew.db\0\0k", b"\0ew.db\0\x10k", b"\0ew.z", b"k"]
    node.pipeline([["set", key, 0] for key in own])
    node("ew.once", "i" * 16, "set", "k", 0)
    node.run("select 1 / set k 1 / select 15 / set k 15 / set l 15 / select 0")
    assert node.run("keys * / dbsize / get k") == [own, 5, b"0"]
    cursor, scanned = b"0", []
    while not scanned or cursor != b"0":
        cursor, page = node("scan", cursor, "count", 1)
        scanned += page
    assert scanned == own
    assert node("keys", ONE + b"*") == []
    cursor = node("scan", 0, "count", 1)[0]
    node("select", 1)
    assert node("scan", cursor).startswith(b"ERR unknown cursor")
    assert node.run("select 0 / flushdb / select 1 / keys * / randomkey / select 15 / dbsize")[3:] == [
        [b"k"], b"k", b"OK", 2,
    ]  # fmt: skip
    assert node.store[ONE + b"k"] == b"1"
    assert node.run("flushall / dbsize / reset") == [b"OK", 0, b"RESET"]
    assert (node("ew.once", "i" * 16, "set", "k", 0), node("exists", "k")) == (b"OK", 0)


def test_database_0_cannot_name_the_prefix(node: Region) -> None:
    key = ONE + b"k"
    node.run("set a 1 / select 1 / set k 1 / select 2")
    node("set", key, 2)
    assert isinstance(node("move", key, 0), Error)
    assert isinstance(node("copy", key, key, "db", 0, "replace"), Error)
    node("select", 0)
    for words in (
        ["get", key], ["set", key, 0], ["mset", "b", 0, key, 0], ["del", "a", key], ["rename", "a", key],
        ["copy", "a", key, "replace"], ["ew.move", key, "b"], ["ew.why", key], ["ew.cas", key, 1, 0],
        ["ew.once", "i" * 16, "del", key], ["ew.group", request("del", key), key], ["ew.fresh", 10, "get", key],
        ["sort", "none", "store", key], ["sort", "none", "store", "b", "store", key],
    ):  # fmt: skip
        assert b"reserved" in node(*words), words
    node("rpush", "l", "k")
    assert b"reserved" in node("sort", "l", "alpha", "get", ONE + b"*")
    assert (node.store[key], node("exists", "a", "b")) == (b"1", 1)


def test_extensions_and_sessions_use_the_database(node: Region) -> None:
    node.run("set k 0 / select 1")
    node.peer.send(b"mset k 1 'a b' " + b"x" * 200 + b"\r\n")
    assert node.peer.reply() == b"+OK\r\n"
    assert [node("ew.once", "i" * 16, "incr", "k") for _ in range(2)] == [2, 2]
    assert node("ew.group", "incr k\r\n", "k") == [3]
    assert node.run("ew.cas k 3 4 / ew.fresh 1000 get k") == [b"OK", b"4"]
    assert node("ew.why", "a b") != node("ew.why", "none")
    node.run("ew.token '' / incr k / ew.consistency global_quorum / incr k / rpush l k / sort l alpha get * store m")
    assert node.run("lrange m 0 -1 / move k 2 / copy m m db 2 / keys *") == [[b"6"], 1, 1, [b"a b", b"l", b"m"]]
    assert (node.store[b"k"], node.store[TWO + b"k"], node.store[ONE + b"a b"]) == (b"0", b"6", b"x" * 200)


@pytest.mark.parametrize("level", ["local_quorum", "global_quorum"])
def test_a_script_runs_in_the_database_with_or_without_keys(node: Region, level: str) -> None:
    node.run(f"select 1 / ew.consistency {level}")
    assert node("eval", "redis.call('set', 'a', 1) return redis.call('keys', '*')", 0) == [b"a"]
    assert node("eval", "redis.call('set', KEYS[1], 1) return KEYS[1]", 1, "b") == b"b"
    assert sorted(node.store) == [ONE + b"a", ONE + b"b"]
    assert node.run("keys * / flushdb / dbsize") == [[b"a", b"b"], b"OK", 0]


def test_a_transaction_flushes_and_moves_in_order(node: Region) -> None:
    node.run("set k 0 / select 1 / set old 1")
    node.run("multi / flushdb / set k 1 / move k 2 / select 2 / copy k l db 0 / keys * / dbsize")
    assert node("exec") == [b"OK", b"OK", 1, b"OK", 1, [b"k"], 1]
    assert sorted(node.store) == [TWO + b"k", b"k", b"l"]


def test_a_pipelined_flush_is_not_forwarded_unseen(leader: Leased, follower: Leased) -> None:
    """The client's node has to decide whether it runs in steps."""
    with follower.host.connect() as peer:
        peer.send(request("SET", "k", "v") + request("FLUSHDB"))
        assert [follower.carry_to(leader).count for _ in range(2)] == [1, 1]
        assert peer.reply() + peer.reply() == b"+OK\r\n" * 2
    assert leader.host.store.key_count() == 0


def test_a_forwarded_command_has_a_context_in_place_of_its_name(leader: Leased, follower: Leased) -> None:
    with follower.host.connect() as peer:
        select(follower, peer, 1)
        peer.send(request("SET", "k", "v") + request("MOVE", "k", 2))
        batch = follower.carry_to(leader)
        assert peer.reply() + peer.reply() == b"+OK\r\n:1\r\n"
    # So a node that ignores the flag finds an unknown command.
    assert batch.text == request(b"\1\0", "SET", "k", "v") + request(b"\1\0", "MOVE", "k", 2)
    assert batch.flags == CONTEXT
    assert list(leader.host.store) == [TWO + b"k"]


def test_a_pipeline_cannot_carry_the_prefix_to_the_leader(leader: Leased, follower: Leased) -> None:
    with follower.host.connect() as peer:
        peer.send(request("SET", "k", "v") + request("SET", ONE + b"k", "v"))
        follower.carry_to(leader)
        assert peer.reply() == b"+OK\r\n"
        assert b"reserved" in peer.reply()
    assert (follower.sent, list(leader.host.store)) == ([], [b"k"])


def test_a_command_is_routed_and_rerouted_by_its_stored_key(follower: Leased) -> None:
    partition_of = follower.host.store.placement.partition_of
    key = next(key for key in (b"a", b"b", b"c") if partition_of(key, BITS) != partition_of(ONE + key, BITS))
    led = 1 << partition_of(ONE + key, BITS)
    follower.frontend.cluster.set_leaders(True, (0, 0, 0, 0), {1: ALL & ~led, 2: led}, {})
    with follower.host.connect() as peer:
        select(follower, peer, 1)
        peer.send(request("GET", key))
        follower.tick(lambda: follower.sent)
        first = follower.sent.pop()
        follower.frontend.cluster.set_leaders(True, (0, 0, 0, 0), {2: ALL & ~led, 1: led}, {})
        follower.frontend.batches.forward_lost(first.number, sent=False)
        follower.tick(lambda: follower.sent)
        assert (first.member, follower.sent[0].member) == (2, 1)


def test_a_quorum_read_asks_for_the_stored_keys_of_a_move(leader: Leased) -> None:
    leader.lead(catching_up=ALL)
    with leader.host.connect() as peer:
        select(leader, peer, 1)
        peer.send(request("MOVE", "key", 2))
        leader.tick(lambda: leader.asked)
    (_, level, [(_, _, question)]) = leader.asked[0]
    assert level == Level.LOCAL_QUORUM
    assert ONE + b"key" in question
    assert TWO + b"key" in question
