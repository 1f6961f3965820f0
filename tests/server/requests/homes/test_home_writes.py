"""What was written in the home region of a key shows where it was asked for as soon as that is answered."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from everwrite.errors import Unavailable, WriteTimeout
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.requests.homes.forwarding import HomeForwarder
from everwrite.server.requests.homes.moves import Move
from tests.support.doubles.homes import HomeParts
from tests.support.doubles.quorum_peers import World, WorldNode, run_in_virtual_time

KEY = b"orders:1"
FAR = 0xABCD0001


def parts_of(node: WorldNode) -> HomeParts:
    arrivals = Arrivals(node.store, lambda _positions: True)  # as after a stalled log
    return HomeParts(
        node.store, node.region, {b"orders:": "r1"}, node, SimpleNamespace(servers={}, ask=node.call),
        arrivals=arrivals, across=node.across, regions=node.reachable,
    )  # fmt: skip


def forwarder_of(node: WorldNode) -> HomeForwarder:
    return parts_of(node).forwarder


def play(main: Callable[[World], Awaitable[None]]) -> None:
    """Run something in a region `r0` of three nodes, beside the home `r1` of one, where no message is lost."""
    worlds = (World(seed) for seed in range(100))
    world = next(world for world in worlds if [len(names) for names in world.regions.values()] == [3, 1, 2])
    world.loss = 0.0

    async def run() -> None:
        async with trio.open_nursery() as world.nursery:
            await main(world)
            world.nursery.cancel_scope.cancel()

    run_in_virtual_time(1, run)


def written_there(world: World, value: bytes) -> list[bytes]:
    """What the home answers to `r0-0` after a write."""
    question = forwarder_of(world.nodes["r0-0"]).question([KEY])
    world.nodes["r1-0"].at_its_time().put(KEY, value)
    return forwarder_of(world.nodes["r1-0"]).beyond(question)


def cut_off(world: World, name: str) -> None:
    world.cuts |= {frozenset((name, other)) for other in world.nodes if other != name}


@pytest.mark.parametrize("other", ["r0-1", "r0-2"])
def test_whoever_reads_next_at_a_quorum_sees_what_was_written_at_home(other: str) -> None:
    async def main(world: World) -> None:
        await forwarder_of(world.nodes["r0-0"]).show([KEY], written_there(world, b"v"), Level.LOCAL_QUORUM, 1.0)
        cut_off(world, "r0-0")
        await world.nodes[other].read_quorum([KEY], 1.0)
        assert world.nodes[other].store.get(KEY) == b"v"

    play(main)


def test_a_write_at_home_that_too_few_replicas_here_take_has_not_failed() -> None:
    async def main(world: World) -> None:
        near, forwarder = world.nodes["r0-0"], forwarder_of(world.nodes["r0-0"])
        cut_off(world, "r0-0")
        with pytest.raises(WriteTimeout, match=r"written in the home region .* \(received 1, required 2\)"):
            await forwarder.show([KEY], written_there(world, b"v"), Level.LOCAL_QUORUM, 1.0)
        assert near.store.get(KEY) == b"v"
        # At ONE nobody else is waited for.
        near.at_its_time()
        await forwarder.show([KEY], written_there(world, b"w"), Level.ONE, 0.0)
        assert near.store.get(KEY) == b"w"

    play(main)


@pytest.mark.parametrize(
    ("size", "arrives_at", "acknowledged"),
    [
        (1, [], False),
        (1, ["r0-0"], True),
        (70_000, ["r0-1", "r0-2"], False),
        (70_000, ["r0-0"], False),
        (70_000, ["r0-0", "r0-2"], True),
    ],
)
@pytest.mark.parametrize("by_log", [True, False])
def test_a_write_without_a_state_is_acknowledged_only_when_a_majority_has_it(size, arrives_at, acknowledged, by_log):
    async def main(world):
        home, forwarder, value = world.nodes["r1-0"], forwarder_of(world.nodes["r0-0"]), b"v" * size
        home.at_its_time().put(KEY, value)
        omitted = forwarder_of(home).omitted([KEY], [])

        async def replicate():
            for name in arrives_at:
                await trio.sleep(0.1)
                store = world.nodes[name].at_its_time()
                if by_log:
                    for batch in home.store.changes({}):
                        store.apply(batch)
                else:
                    store.join_states(home.store.answer(store.question([KEY])))

        world.nursery.start_soon(replicate)
        with nullcontext() if acknowledged else pytest.raises(WriteTimeout, match="written in the home region"):
            await forwarder.show([KEY], [], Level.LOCAL_QUORUM, 1.0, omitted[KEY], omitted)
        if acknowledged:
            assert [world.nodes[name].store.get(KEY) for name in world.regions["r0"]].count(value) >= 2

    play(main)


def test_a_retry_at_a_new_leader_depends_on_the_first_attempt():
    async def main(world):
        former, leader = world.nodes["r2-0"].at_its_time(), world.nodes["r1-0"]
        former.put(KEY, b"v" * 70_000)
        for batch in former.changes({}):
            leader.at_its_time().apply(batch)
        assert forwarder_of(leader).omitted([KEY, b"orders:absent"], []) == {
            KEY: {former.origin: former.last_timestamp}
        }

    play(main)


def test_what_couldnt_show_here_isnt_written_there() -> None:
    async def main(world: World) -> None:
        forwarder = forwarder_of(world.nodes["r0-0"])

        def refuse(keys: list[bytes], level: Level, *, writes: bool) -> None:
            assert (keys, level, writes) == ([KEY], Level.LOCAL_QUORUM, True)
            raise Unavailable("too few replicas of this region are alive", required=2, alive=1)

        world.nodes["r0-0"].admit = refuse  # type: ignore[attr-defined]
        with pytest.raises(Unavailable, match="too few replicas"):
            await forwarder.write([KEY], b"", Level.GLOBAL_QUORUM, 1.0, None)
        assert forwarder.writes == {}

    play(main)


def test_what_an_answer_rests_on_is_held_too() -> None:
    """A write that changes nothing may have met one that isn't answered yet."""

    async def main(world: World) -> None:
        forwarder = forwarder_of(world.nodes["r0-0"])
        await forwarder.show([KEY], written_there(world, b"v"), Level.ONE, 0.0)
        await forwarder.show([KEY], [], Level.LOCAL_QUORUM, 1.0)
        assert b"v" in [world.nodes[name].store.get(KEY) for name in ("r0-1", "r0-2")]

    play(main)


def test_writes_that_wait_for_a_home_to_move_here_are_told_together() -> None:
    async def main(world: World) -> None:
        node = world.nodes["r0-0"]
        node.admit = lambda keys, level, *, writes: None  # type: ignore[attr-defined]
        parts = parts_of(node)
        homes = parts.homes
        looks, done = 0, 0
        refresh = homes.table.refresh

        def counted() -> bool:
            nonlocal looks
            looks += 1
            return refresh()

        async def carry_out(_request: bytes, _seconds: float) -> bytes:
            nonlocal done
            done += 1
            return b""

        homes.table.refresh = counted  # type: ignore[method-assign]
        homes.table.take(Move(b"orders:", 7, 1, "r0"))
        world.nursery.start_soon(homes.run)
        async with trio.open_nursery() as nursery:
            for _ in range(300):
                nursery.start_soon(parts.forwarder.write, [KEY], b"", Level.ONE, 5.0, carry_out)
            await trio.sleep(2.0)
            # Somebody else has heard of the end of it, and the log tells.
            other = parts_of(world.nodes["r0-1"]).homes
            other.table.take(Move(b"orders:", 7, 1, "r0", {FAR: 5}))
            for batch in world.nodes["r0-1"].store.changes(node.store.applied):
                node.store.apply(batch)
            await trio.sleep(1.0)
            assert (done, looks < 100) == (0, True)
            node.store.claim({FAR: 5})
            parts.arrivals.log_grew()
            await trio.testing.wait_all_tasks_blocked()
            assert done == 300

    play(main)
