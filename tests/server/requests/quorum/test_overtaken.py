"""GLOBAL_QUORUM: a write that skipped the first phase and came too late runs again, if nobody can have seen it."""

from __future__ import annotations

import msgspec
import pytest
import trio

from everwrite.replica.repair.read_repair import question_about
from everwrite.server.commands.handlers.internal.windowed import newest_register
from everwrite.server.common.settings.consistency import Level
from everwrite.server.requests.quorum import read_tracker
from everwrite.server.requests.quorum.read_tracker import ReadTracker
from tests.support.doubles.quorum_peers import World, WorldNode, run_in_virtual_time

# A question of somebody who knows nothing of it.
ABOUT_K = question_about(b"k", {})


class SmallWorld(World):
    """Three regions of one node each."""

    sizes = ((1, 1, 1),)


def three_nodes() -> tuple[World, list[WorldNode]]:
    """Three nodes that lose nothing."""
    world = SmallWorld(0)
    world.loss = 0.0
    return world, list(world.nodes.values())


def test_a_write_that_was_overtaken_runs_again() -> None:
    world, (late, early, other) = three_nodes()
    late.skew_ms, early.skew_ms = -200, 200

    async def main() -> None:
        async with trio.open_nursery() as world.nursery:
            await late.operate(b"another", None)
            # So long it isn't known what was shown before a start.
            await trio.sleep(2)
            world.cuts = {frozenset((late.node, node.node)) for node in (early, other)}
            await early.operate(b"k", b"first")
            overtaking = newest_register(other.store, b"k")
            world.cuts = set()
            assert await late.operate(b"k", b"second") == b"second"
            assert world.outcomes["written again"] == 1
            assert newest_register(late.store, b"k") > overtaking
            for node in (late, early, other):
                assert await node.operate(b"k", None) == b"second"
            world.nursery.cancel_scope.cancel()

    run_in_virtual_time(0, main)


def test_a_read_learns_what_hides_the_value_that_it_found(monkeypatch: pytest.MonkeyPatch) -> None:
    world, (reader, other, third) = three_nodes()
    world.cuts = {frozenset((reader.node, third.node))}
    reader.store.put(b"k", b"first")
    held = []

    async def travel(one: str, _other: str) -> None:
        await trio.sleep(0.04)
        held.append(one)
        if held.count(reader.node) == 2:
            # It brings "first", since the other region had nothing when it was asked.
            other.at_its_time().put(b"k", b"second")

    monkeypatch.setattr(world, "travel", travel)

    async def main() -> None:
        async with trio.open_nursery() as world.nursery:
            assert await reader.operate(b"k", None) == b"second"
            world.nursery.cancel_scope.cancel()

    run_in_virtual_time(0, main)


class WideWorld(World):
    """One region has several nodes."""

    sizes = ((3, 1, 1),)


def test_a_region_tells_what_its_replicas_have_more(monkeypatch: pytest.MonkeyPatch) -> None:
    world = WideWorld(0)
    world.loss = 0.0
    asked, *others = (world.nodes[name] for name in world.regions["r0"])
    asked.store.put(b"k", b"first")
    for other in others:
        other.store.join_states(asked.store.answer(other.store.question([b"k"])))
        other.store.put(b"k", b"second")

    async def nothing(*_: object) -> None:
        pass

    # That comes when it has asked them already.
    monkeypatch.setattr(asked, "read_quorum", nothing)

    async def main() -> None:
        async with trio.open_nursery() as world.nursery:
            states, question = msgspec.msgpack.decode(await asked.across.serve(pack(b"k", ABOUT_K, [], False), 1.0))[:2]
            assert len(states) > 1
            assert asked.store.get(b"k") == b"second"
            assert question != asked.store.question([b"k"])
            world.nursery.cancel_scope.cancel()

    run_in_virtual_time(0, main)


def test_a_read_runs_again_when_something_has_come_meanwhile() -> None:
    world, (node, *_) = three_nodes()
    replies = [b"$1", b"$2"]

    async def command(_level: Level, _seconds: float) -> bytes:
        if len(replies) == 2:
            node.store.put(b"k", b"2")
        return replies.pop(0)

    async def main() -> None:
        async with trio.open_nursery() as world.nursery:
            assert await node.across.run([b"k"], 1.0, command, writes=False, overwrites=None) == b"$2"
            world.nursery.cancel_scope.cancel()

    run_in_virtual_time(0, main)


def pack(*fields: object) -> bytes:
    return msgspec.msgpack.encode(fields)


def test_what_was_shown_is_remembered_for_long_enough() -> None:
    held = ReadTracker(1.0)
    assert not held.is_unseen(b"k", 7, 100, 1.0, now=5.0)
    held.note(b"k", 101, 7, now=5.0)
    assert not held.is_unseen(b"k", 8, 100, 1.0, now=5.9)  # before its start it may have shown anything
    assert held.is_unseen(b"k", 8, 100, 1.0, now=6.0)
    assert held.is_unseen(b"k", 7, 101, 1.0, now=6.0)
    held.note(b"other", 110, 7, now=6.5)
    assert not held.is_unseen(b"k", 7, 100, 1.0, now=6.5)
    held.note(b"other", 120, 7, now=7.6)
    assert len(held) == 2
    held.forget()
    assert not held.is_unseen(b"k", 8, 100, 1.0, now=9.0)


def test_memory_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    assert read_tracker.ENTRIES_MAX >= 10_000
    monkeypatch.setattr(read_tracker, "ENTRIES_MAX", 3)
    held = ReadTracker(1.0)
    for number in range(4):
        held.note(b"%d" % number, 1, 7, now=5.0 + number / 10)
    assert len(held) == 1
    assert not held.is_unseen(b"9", 7, 1, 1.0, now=6.2)
    assert held.is_unseen(b"9", 7, 1, 1.0, now=6.3)
