"""GLOBAL_QUORUM where much is written: reads end, nothing old comes back, and replicas get many keys at once."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec
import pytest
import trio

from everwrite.api.database import Database
from everwrite.errors import StorageError, WriteTimeout
from everwrite.replica.repair.read_repair import question_about
from everwrite.replica.store import take_timestamp
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.wire.request_kinds import HOLD
from everwrite.server.requests.quorum import global_quorum
from everwrite.server.requests.quorum.read_tracker import ReadTracker
from everwrite.server.requests.rpc.rpc import Outcome
from tests.server.requests.quorum.test_overtaken import three_nodes
from tests.support.doubles.quorum_peers import World, WorldNode, run_in_virtual_time
from tests.support.stores import open_store

ONE_WAY_SECONDS = 0.04


def run(world: World, monkeypatch: pytest.MonkeyPatch, main: Callable[[], Awaitable[None]]) -> None:
    """Run something in a world whose messages all take equally long."""

    async def travel(_one: str, _other: str) -> None:
        await trio.sleep(ONE_WAY_SECONDS)

    async def play_main() -> None:
        async with trio.open_nursery() as world.nursery:
            await main()
            world.nursery.cancel_scope.cancel()

    monkeypatch.setattr(world, "travel", travel)
    run_in_virtual_time(0, play_main)


@pytest.mark.slow
def test_reads_take_two_round_trips_however_often_a_key_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    world, nodes = three_nodes()
    reader = nodes[0]

    async def bring(one: WorldNode, other: WorldNode) -> None:
        states = one.store.answer(question_about(b"k", {}))
        await trio.sleep(ONE_WAY_SECONDS)
        other.at_its_time().join_states(states)

    async def keep_writing(node: WorldNode) -> None:
        while True:
            await trio.sleep(0.01)
            node.at_its_time().put(b"k", b"%f" % trio.current_time())
            for other in nodes:
                if other is not node:
                    world.nursery.start_soon(bring, node, other)

    async def main() -> None:
        for node in nodes:
            world.nursery.start_soon(keep_writing, node)
        await reader.operate(b"k", None)
        # So long it isn't known what was shown before a start.
        await trio.sleep(2)
        for _ in range(10):
            begun = trio.current_time()
            seen = await reader.operate(b"k", None)
            assert seen is not None
            assert float(seen) > begun - 0.02
            # In virtual time; a command waits for its turn.
            assert trio.current_time() - begun < 5 * ONE_WAY_SECONDS

    run(world, monkeypatch, main)


class TwoRegions(World):
    """Both have to take part."""

    sizes = ((1, 1),)


@pytest.mark.parametrize("asked_first", [True, False])
def test_a_write_is_either_unseen_or_read(monkeypatch: pytest.MonkeyPatch, asked_first: bool) -> None:
    world = TwoRegions(0)
    node, other = world.nodes.values()
    node.skew_ms, other.skew_ms = -200, 200
    calls = since = 0

    async def is_unseen() -> bool:
        states = node.store.answer(question_about(b"k", {}))
        asked = (b"k", b"", states, False, (node.store.origin, since), None, 1.0)
        return bool(msgspec.msgpack.decode(await other.across.serve(msgspec.msgpack.encode(asked), 1.0))[2])

    async def value(_left: float) -> bytes | None:
        nonlocal calls, since
        calls += 1
        if calls == 1:
            since = take_timestamp(node.store)
            node.at_its_time().put(b"k", b"overtaken")
        found = node.store.get(b"k")
        if calls == 2:
            other.at_its_time().put(b"k", b"newer")
            assert not asked_first or await is_unseen()
        return found

    async def main() -> None:
        await other.operate(b"another", None)
        await trio.sleep(2)
        seen = await node.across.read([b"k"], 1.0, value)
        assert seen == (b"newer" if asked_first else b"overtaken")
        assert asked_first or not await is_unseen()

    run(world, monkeypatch, main)


def test_what_was_called_unseen_is_denied_for_long_enough() -> None:
    held = ReadTracker(1.0)
    newest = (120, 8)
    assert held.is_denied(b"k", (110, 7), newest, 0.5, now=5.0)  # before its start it may have said anything
    assert not held.is_denied(b"k", (120, 8), newest, 0.5, now=5.0)
    held.deny(b"k", 7, 100, newest, now=6.0)
    held.deny(b"k", 7, 105, newest, now=6.0)
    assert held.is_denied(b"k", (101, 7), newest, 0.5, now=6.9)
    for write in ((100, 7), (110, 9), (121, 7)):
        assert not held.is_denied(b"k", write, (130, 8), 0.5, now=6.9)
    assert not held.is_denied(b"other", (101, 7), newest, 0.5, now=6.9)
    assert held.is_denied(b"k", (101, 7), newest, 1.1, now=9.0)  # so far it doesn't reach back
    held.forget()
    assert held.is_denied(b"k", (101, 9), newest, 0.5, now=9.0)
    assert len(held) == 0


def test_what_was_forgotten_counts_for_whoever_stood_still_with_the_clock() -> None:
    held = ReadTracker(1.0)
    held.note(b"k", 101, 7, now=5.0)
    held.deny(b"l", 7, 100, (102, 8), now=5.0)
    for number in range(1, 4):
        held.note(b"other", 110 + number, 9, now=5.0 + 2 * number)
    assert not held.is_unseen(b"k", 7, 100, 0.5, now=11.5)
    assert held.is_denied(b"l", (101, 7), (102, 8), 0.5, now=11.5)
    assert held.is_unseen(b"k", 7, 111, 0.5, now=11.5)
    assert not held.is_denied(b"l", (112, 7), (113, 8), 0.5, now=11.5)


@pytest.mark.sample(default=1)
@pytest.mark.parametrize(("patience", "seconds", "slowness"), [(0.5, 2.0, 1.2), (2.0, 8.0, 4.5), (2.0, 60.0, 25.0)])
def test_what_was_read_never_comes_back_once_it_is_overwritten(
    monkeypatch: pytest.MonkeyPatch, patience: float, seconds: float, slowness: float
) -> None:
    world, (writer, other, _) = three_nodes()
    monkeypatch.setattr(writer.across, "_patience", 2.0)
    other.across = global_quorum.GlobalQuorum(other.store, other, other.reach, joined=lambda: None, patience=patience)
    attempts = 0

    async def write_slowly(_level: Level, _left: float) -> bytes:
        nonlocal attempts
        attempts += 1
        writer.at_its_time().put(b"k", b"old")
        await trio.sleep(slowness)
        return b"+OK"

    async def read_others() -> None:
        while True:
            await trio.sleep(0.1)
            await other.operate(b"another", None)

    async def write() -> None:
        with pytest.raises(WriteTimeout):
            await writer.across.run([b"k"], seconds, write_slowly, writes=True, overwrites={b"k": b"old"})

    async def main() -> None:
        world.nursery.start_soon(read_others)
        await trio.sleep(12)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await trio.sleep(0.02)
            other.at_its_time().join_states(writer.store.answer(other.store.question([b"k"])))
            assert await other.operate(b"k", None) == b"old"
            assert await other.operate(b"k", b"new") == b"new"
        assert attempts == 1
        assert await other.operate(b"k", None) == b"new"

    run(world, monkeypatch, main)


def test_the_first_write_that_was_overtaken_runs_again_also_where_nobody_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, (late, early, other) = three_nodes()
    late.skew_ms, early.skew_ms = -200, 200

    async def main() -> None:
        await late.operate(b"mine", b"1")
        await trio.sleep(2)
        world.cuts = {frozenset((late.node, node.node)) for node in (early, other)}
        await early.operate(b"k", b"first")
        world.cuts = set()
        assert await late.operate(b"k", b"second") == b"second"
        assert world.outcomes["written again"] == 1

    run(world, monkeypatch, main)


class OneRegion(World):
    """Three replicas, and another region."""

    sizes = ((3, 1),)


def test_replicas_are_told_of_many_keys_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    world = OneRegion(0)
    node, *others = (world.nodes[name] for name in world.regions["r0"])
    keys = [b"%d" % number for number in range(300)]
    for key in keys:
        node.store.put(key, bytes(100))
    asked: list[str] = []

    async def call(name: str, kind: int, payload: bytes, seconds: float) -> Outcome:
        assert kind == HOLD
        asked.append(name)
        return Outcome(await world.nodes[name].across.take(payload, seconds))

    monkeypatch.setattr(node.across, "_call", call)

    async def main() -> None:
        await node.across.hold(keys, 1.0)
        assert sorted(asked) == sorted(other.node for other in others)
        assert any(all(other.store.get(key) == bytes(100) for key in keys) for other in others)
        asked.clear()
        monkeypatch.setattr(global_quorum, "HELD_BYTES", 10_000)
        await node.across.hold(keys, 1.0)
        assert 2 < len(asked) < 20

    run(world, monkeypatch, main)


def test_who_holds_states_at_the_same_time_shares_what_makes_them_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    world, (node, *_) = three_nodes()
    source = open_store(99, now_ms=node.store.now_ms())
    commits, taken, failed = 0, 0, False
    commit_log = Database.commit_log

    def commit(store: Database) -> None:
        nonlocal commits
        if failed:
            raise StorageError("the disk is full")
        commits += store is node.store
        commit_log(store)

    async def take(key: bytes) -> None:
        nonlocal taken
        source.put(key, b"v")
        states = source.answer(question_about(key, {}))
        try:
            await node.across.take(msgspec.msgpack.encode((key, states, b"")), 1.0)
        except StorageError:
            return
        assert commits
        taken += 1

    async def take_many() -> None:
        async with trio.open_nursery() as nursery:
            for number in range(50):
                nursery.start_soon(take, b"%d" % number)

    async def main() -> None:
        nonlocal failed
        monkeypatch.setattr(Database, "commit_log", commit)
        await take_many()
        assert (taken, commits) == (50, 1)
        assert all(node.store.get(b"%d" % number) == b"v" for number in range(50))
        failed = True
        await take_many()
        assert taken == 50

    run(world, monkeypatch, main)
