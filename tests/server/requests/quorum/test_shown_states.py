"""States of another region reach a quorum here before their write is answered."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext

import pytest
import trio

from everwrite.errors import WriteTimeout
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.requests.quorum.shown_states import ShownStates
from tests.support.doubles.quorum_peers import World, WorldNode, run_in_virtual_time

KEY = b"orders:1"


def shown_at(node: WorldNode) -> ShownStates:
    arrivals = Arrivals(node.store, lambda _positions: True)  # as after a stalled log
    return ShownStates(node.store, arrivals, node.across, bool)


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
    question = world.nodes["r0-0"].store.question([KEY])
    world.nodes["r1-0"].at_its_time().put(KEY, value)
    return world.nodes["r1-0"].store.answer(question)


def cut_off(world: World, name: str) -> None:
    world.cuts |= {frozenset((name, other)) for other in world.nodes if other != name}


@pytest.mark.parametrize("other", ["r0-1", "r0-2"])
def test_whoever_reads_next_at_a_quorum_sees_what_was_written_at_home(other: str) -> None:
    async def main(world: World) -> None:
        await shown_at(world.nodes["r0-0"]).show([KEY], written_there(world, b"v"), Level.LOCAL_QUORUM, 1.0)
        cut_off(world, "r0-0")
        await world.nodes[other].read_quorum([KEY], 1.0)
        assert world.nodes[other].store.get(KEY) == b"v"

    play(main)


def test_a_write_at_home_that_too_few_replicas_here_take_has_not_failed() -> None:
    async def main(world: World) -> None:
        near, shown = world.nodes["r0-0"], shown_at(world.nodes["r0-0"])
        cut_off(world, "r0-0")
        with pytest.raises(WriteTimeout, match=r"written in the home region .* \(received 1, required 2\)"):
            await shown.show([KEY], written_there(world, b"v"), Level.LOCAL_QUORUM, 1.0)
        assert near.store.get(KEY) == b"v"
        # At ONE nobody else is waited for.
        near.at_its_time()
        await shown.show([KEY], written_there(world, b"w"), Level.ONE, 0.0)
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
        home, shown, value = world.nodes["r1-0"], shown_at(world.nodes["r0-0"]), b"v" * size
        home.at_its_time().put(KEY, value)
        omitted = {KEY: {home.store.origin: home.store.last_timestamp}}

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
            await shown.show([KEY], [], Level.LOCAL_QUORUM, 1.0, omitted[KEY], omitted)
        if acknowledged:
            assert [world.nodes[name].store.get(KEY) for name in world.regions["r0"]].count(value) >= 2

    play(main)


def test_what_an_answer_rests_on_is_held_too() -> None:
    """A write that changes nothing may have met one that isn't answered yet."""

    async def main(world: World) -> None:
        shown = shown_at(world.nodes["r0-0"])
        await shown.show([KEY], written_there(world, b"v"), Level.ONE, 0.0)
        await shown.show([KEY], [], Level.LOCAL_QUORUM, 1.0)
        assert b"v" in [world.nodes[name].store.get(KEY) for name in ("r0-1", "r0-2")]

    play(main)
