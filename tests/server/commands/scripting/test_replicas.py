"""Scripts among replicas: what their replies wait for, which keys they may use, and where they are kept."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from everwrite.crdt.digest import partition_of
from everwrite.crdt.parts import as_body
from everwrite.replica.repair.exchange import join_state_batch
from everwrite.server.commands.scripting.catalog import SEEN_BYTES_MAX, SEEN_SETS, SEEN_WAYS, VERSION, sha_of
from everwrite.server.common.settings.consistency import Level
from tests.support import eventually
from tests.support.differential import Word, decode
from tests.support.doubles.leased import ALL, BITS, PARTITIONS, Leased
from tests.support.doubles.leveled import HELD, Leveled, silent
from tests.support.serving import Peer, Serving, request, ticking
from tests.support.stores import collect_garbage, exchange

RUN_ON_ARGUMENT = "redis.call('incr', KEYS[1]) return redis.pcall(ARGV[1], ARGV[2])"


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Leased]:
    with ticking(tmp_path) as host:
        node = Leased(host)
        node.lead()
        yield node


@pytest.fixture
def peer(node: Leased) -> Iterator[Peer]:
    with node.host.connect() as peer:
        yield peer


def ask(host: Serving, *words: Word) -> Any:
    """The reply of a node that has no replicas to wait for."""
    with host.connect() as peer:
        peer.send(request(*words))
        eventually(lambda: (host.frontend.tick(), not silent(peer))[1])
        return decode(peer.reply())


def library(name: str, function: str, result: str) -> str:
    return f"#!lua name={name}\nredis.register_function('{function}', function() return '{result}' end)"


def key_in(partition: int) -> bytes:
    return next(key for key in (b"k%d" % n for n in itertools.count()) if partition_of(key, BITS) == partition)


def test_a_reply_waits_for_the_undeclared_keys_that_it_has_read(node: Leased, peer: Peer) -> None:
    node.host.store.put(b"other", b"unacknowledged")
    peer.send(request("EVAL", "return redis.call('get', 'other')", 1, "k"))
    node.tick(lambda: node.count("clients_held"))
    assert silent(peer)
    node.acknowledge()
    assert decode(peer.reply()) == b"unacknowledged"


def test_a_load_waits_for_every_live_member(node: Leased, peer: Peer) -> None:
    for body, alive in (("return 1", 0b111), ("return 2", 0b011)):
        node.frontend.cluster.set_members(0b111, [HELD, 0, 0])
        peer.send(request("SCRIPT", "LOAD", body))
        node.tick(lambda: node.count("clients_held"))
        assert node.frontend.awaited_members() == 0b110
        node.frontend.cluster.set_members(alive, [HELD, HELD, HELD if alive == 0b111 else 0])
        assert decode(peer.reply()) == sha_of(body.encode())


@pytest.mark.slow
def test_a_load_does_not_wait_long_for_a_member_that_lags(node: Leased, peer: Peer) -> None:
    node.acknowledge(HELD)
    began = time.monotonic()
    peer.send(request("SCRIPT", "LOAD", "return 1"))
    node.tick(lambda: (node.frontend.expire(), not silent(peer))[1])
    assert time.monotonic() - began >= 0.25
    assert decode(peer.reply()) == sha_of(b"return 1")


@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_leader_that_is_catching_up_fetches_undeclared_keys(node: Leased, peer: Peer, in_transaction: bool) -> None:
    node.lead(catching_up=ALL)
    node.acknowledge(HELD)
    script = "redis.call('incr', KEYS[1]) return redis.call('get', redis.call('get', 'pointer') or 'nowhere')"
    command = request("EVAL", script, 1, "runs")
    peer.send(request("MULTI") + request("INCR", "runs") + command + request("EXEC") if in_transaction else command)
    # What the other replicas have arrives with each answer.
    for key, value in ((b"runs", b"10"), (b"pointer", b"target"), (b"target", b"found")):
        node.tick(lambda: node.asked)
        assert any(key in question for _, _, question in node.asked[0][2])
        node.host.store.put(key, value)
        node.answer_all()
    node.tick(lambda: node.host.store.get(b"runs") != b"10")
    replies = [decode(peer.reply()) for _ in range(4 if in_transaction else 1)]
    assert replies[-1] == ([11, b"found"] if in_transaction else b"found")
    assert node.host.store.get(b"runs") == (b"12" if in_transaction else b"11")


@pytest.mark.parametrize("repeated", [True, False])
@pytest.mark.parametrize("form", ["plain", "transaction", "script", "once"])
def test_a_leader_that_is_catching_up_fetches_the_record_of_a_message(node, peer, form, repeated):
    store, add = node.host.store, ("XADD", "x", "IDMP", "producer", "message", "*", "f", "v")
    node.acknowledge(HELD)
    first = ask(node.host, *add)
    [record] = (key for key in store if key != b"x")
    value = store.get(record)
    store.delete(record)  # as if only the stream had been fetched

    node.lead(catching_up=ALL)
    commands = {
        "plain": [add],
        "transaction": [("MULTI",), ("INCR", "runs"), add, ("EXEC",)],
        "script": [("EVAL", "return redis.pcall(unpack(ARGV))", 1, "x", *add)],
        "once": [("EW.ONCE", "i" * 16, *add)],
    }[form]
    peer.send(b"".join(request(*words) for words in commands))
    node.tick(lambda: node.asked)
    node.answer_all()
    node.tick(lambda: node.asked)
    assert any(record in question for _, _, question in node.asked[0][2])
    if repeated:
        store.put(record, value)
    node.answer_all()
    node.tick()
    *_, reply = (decode(peer.reply()) for _ in commands)
    assert (reply == ([1, first] if form == "transaction" else first)) == repeated
    node.lead()
    assert ask(node.host, "XLEN", "x") == (1 if repeated else 2)


def test_a_script_whose_keys_cannot_be_fetched_does_nothing(node: Leased, peer: Peer) -> None:
    node.lead(catching_up=ALL)
    node.acknowledge(HELD)
    for _ in range(2):
        peer.send(request("EVAL", RUN_ON_ARGUMENT, 1, "k", "incr", "other"))
        node.tick(lambda: node.asked)
        node.answer_all()
        node.tick(lambda: node.asked)
        node.frontend.answered(node.asked.pop()[0], 1, 2)
        node.tick(lambda: not silent(peer))
        assert peer.reply().startswith(b"-READTIMEOUT")
    assert len(node.host.store) == 0


def test_keys_of_other_replicas_end_the_script(node: Leased, peer: Peer) -> None:
    declared, same_set, other_set, moving = map(key_in, range(4))
    read = [0b0111, 0b0111, 0b1011, *[0b0111] * (PARTITIONS - 3)]
    joint = [0, 0, 0, 0b1011, *[0] * (PARTITIONS - 4)]
    node.frontend.cluster.set_ring(2, BITS, b"\xff\xff", read, read, joint)
    node.frontend.cluster.set_members(0b1111, [HELD] * 4)
    node.lead()
    for key, expected in ((other_set, b"-CROSSSLOT the script used"), (moving, b"-TRYAGAIN"), (same_set, b":1")):
        assert declared not in node.host.store
        peer.send(request("EVAL", RUN_ON_ARGUMENT, 1, declared, "incr", key))
        node.tick(lambda: not silent(peer))
        assert peer.reply().startswith(expected)


def test_buckets_of_undeclared_keys(tmp_path: Path) -> None:
    with ticking(tmp_path) as host:
        Leveled(host, buckets={b"all:": Level.ALL})
        host.frontend.set_homes({b"here:": 1, b"away:": 2})
        assert ask(host, "EVAL", RUN_ON_ARGUMENT, 1, "k", "incr", "away:k").startswith(b"CROSSSLOT the script wrote")
        assert b"stronger consistency level" in ask(host, "EVAL", RUN_ON_ARGUMENT, 1, "k", "get", "all:k")
        assert b"k" not in host.store
        assert ask(host, "EVAL", RUN_ON_ARGUMENT, 1, "k", "exists", "away:k") == 0
        assert ask(host, "EVAL", RUN_ON_ARGUMENT, 1, "k", "incr", "here:k") == 1
        assert ask(host, "EVAL", RUN_ON_ARGUMENT, 1, "all:declared", "incr", "all:k") == 1


def test_scripts_and_libraries_survive_a_restart(tmp_path: Path) -> None:
    with ticking(tmp_path, "always") as host:
        loaded = ask(host, "SCRIPT", "LOAD", "return 1")
        assert ask(host, "EVAL_RO", "return 2", 0) == 2
        ask(host, "FUNCTION", "LOAD", library("lib", "f", "three"))
    with ticking(tmp_path) as host:
        assert [ask(host, "EVALSHA", sha, 0) for sha in (loaded, sha_of(b"return 2"))] == [1, 2]
        assert ask(host, "FCALL", "f", 0) == b"three"


@pytest.mark.slow
def test_scripts_sent_by_eval_take_bounded_room(tmp_path: Path) -> None:
    bodies = [b"return %d" % number for number in range(5000)]
    large = b"return 0" + b" " * SEEN_BYTES_MAX
    with ticking(tmp_path) as host, host.connect() as peer:
        loaded = ask(host, "SCRIPT", "LOAD", "return 'loaded'")
        assert ask(host, "EVAL", large, 0) == ask(host, "EVALSHA", sha_of(large), 0) == 0
        peer.send(b"".join(request("EVAL", body, 0) for body in bodies))
        eventually(lambda: (host.frontend.tick(), host.frontend.statistics()["commands_processed"] > 5002)[1])
        assert len(host.store.system_items(b"scripts/seen/")) == SEEN_SETS * SEEN_WAYS
        assert host.frontend.scripts.cached_scripts < len(bodies) / 2
        assert ask(host, "SCRIPT", "EXISTS", loaded, *map(sha_of, (bodies[-1], bodies[0], large))) == [1, 1, 0, 0]


def test_a_flushed_script_leaves_nothing_once_every_replica_has_the_flush(tmp_path: Path) -> None:
    with ticking(tmp_path / "one") as one, ticking(tmp_path / "two") as two:
        again, gone = (ask(one, "SCRIPT", "LOAD", f"return {number}") for number in (1, 2))
        collect_garbage(one.store, two.store)
        ask(one, "SCRIPT", "FLUSH")
        ask(one, "SET", "k", 1)  # only a write of a key advances the horizon
        one.store.compact_all(keep_log=True)
        assert len(one.store.system_items(b"scripts/loaded/")) == 2
        collect_garbage(one.store, two.store)
        assert one.store.system_items(b"scripts/loaded/") == two.store.system_items(b"scripts/loaded/") == []
        ask(two, "SCRIPT", "LOAD", "return 1")
        collect_garbage(one.store, two.store)
        assert [ask(host, "SCRIPT", "EXISTS", again, gone) for host in (one, two)] == [[1, 0]] * 2
        assert not one.store.verify().damages


def test_concurrent_changes_converge(tmp_path: Path) -> None:
    with ticking(tmp_path / "one") as one, ticking(tmp_path / "two") as two:

        def both(*words: Word) -> list[Any]:
            return [ask(host, *words) for host in (one, two)]

        flushed = ask(one, "SCRIPT", "LOAD", "return 'flushed'")
        exchange(one.store, two.store)
        assert both("EVALSHA", flushed, 0) == [b"flushed"] * 2
        kept = ask(one, "SCRIPT", "LOAD", "return 'kept'")
        ask(one, "FUNCTION", "LOAD", library("a", "shared", "from a"))
        ask(one, "FUNCTION", "LOAD", library("same", "f", "earlier"))
        now = one.store.now_ms()
        eventually(lambda: two.store.now_ms() > now)
        ask(two, "SCRIPT", "FLUSH")
        ask(two, "FUNCTION", "LOAD", library("b", "shared", "from b"))
        ask(two, "FUNCTION", "LOAD", library("same", "f", "later"))
        assert both("FCALL", "shared", 0) == [b"from a", b"from b"]
        assert both("EVAL", "return redis.call('incr', 'n')", 0) == [1, 1]
        exchange(one.store, two.store)
        assert both("FCALL", "shared", 0) == [b"from a"] * 2
        assert both("FCALL", "f", 0) == [b"later"] * 2
        assert both("EVALSHA", kept, 0) == [b"kept"] * 2
        assert both("EVALSHA", flushed, 0) == [b"NOSCRIPT No matching script. Please use EVAL."] * 2
        assert both("GET", "n") == [b"2"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("early", [VERSION, b"scripts/library/a"])
def test_a_library_that_arrives_apart_from_its_version_replaces_the_compiled_one(tmp_path: Path, early: bytes) -> None:
    with ticking(tmp_path / "one") as one, ticking(tmp_path / "two") as two:
        ask(one, "FUNCTION", "LOAD", library("a", "f", "old"))
        exchange(one.store, two.store)
        ask(one, "FUNCTION", "LOAD", "REPLACE", library("a", "f", "new"))
        assert ask(two, "FCALL", "f", 0) == b"old"
        join_state_batch(two.store, as_body([one.store.key_state(b"\1" + early)]), 1, early)
        if early == VERSION:
            assert ask(two, "FCALL", "f", 0) == b"old"
            exchange(one.store, two.store)
        else:
            two.frontend.scripts.invalidate()
        assert ask(two, "FCALL", "f", 0) == b"new"
