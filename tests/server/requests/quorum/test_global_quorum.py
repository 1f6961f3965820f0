"""GLOBAL_QUORUM: registers are linearizable, whatever is cut and whatever the clocks show."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from everwrite.errors import TooLargeError, WriteTimeout
from everwrite.server.requests.deferred import stages
from everwrite.server.requests.quorum import global_quorum
from tests.simulation.history_soak import check
from tests.support.doubles.quorum_peers import World
from tests.support.sampling import seed_range, sized


@pytest.mark.slow
def test_registers_are_linearizable() -> None:
    outcomes = check(range(sized(2, 20)), 100, "GLOBAL_QUORUM")
    assert outcomes["answered"] > 0.7 * outcomes["requests"]
    assert outcomes["unknown outcomes"] < 0.15 * outcomes["requests"]


@pytest.mark.parametrize(
    ("command", "written"),
    [
        (b"SET k v", {b"k": b"v"}),
        (b"set k v ex 10", {b"k": b"v"}),
        (b"MSET k v l w", {b"k": b"v", b"l": b"w"}),
        *((b"SET k v " + option, None) for option in (b"NX", b"xx", b"GET", b"KEEPTTL", b"IFEQ w", b"EX 10 NX")),
        (b"APPEND k v", None),
    ],
)
def test_only_what_overwrites_whatever_is_there_may_skip_asking(command: bytes, written: object) -> None:
    assert stages._overwrites(command.split()) == written


def test_what_is_too_large_to_travel_is_refused_before_anything_is_done(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(global_quorum, "STATE_BYTES_MAX", 1000)
    world = World(1)
    node = next(iter(world.nodes.values()))
    node.store.put(b"k", bytes(1000))

    async def main() -> None:
        async with trio.open_nursery() as world.nursery:
            with pytest.raises(TooLargeError, match="use the level LOCAL_QUORUM"):
                await node.operate(b"k", None)
            world.nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_read_includes_a_region_that_joins_while_it_runs(monkeypatch):
    monkeypatch.setattr(World, "sizes", ((1, 1),))
    world = World(1)
    world.loss, joining = 0, world.regions.pop("r1")
    node = world.nodes["r0-0"]
    node.store.put(b"k", b"v")

    async def read(_seconds):
        world.regions["r1"] = joining
        return node.store.get(b"k")

    async def main():
        async with trio.open_nursery() as world.nursery:
            assert await node.across.read([b"k"], 2, read) == b"v"
            world.nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert world.nodes["r1-0"].store.get(b"k") == b"v"


def test_what_becomes_too_large_by_a_write_has_an_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(global_quorum, "STATE_BYTES_MAX", 1000)
    world = World(1)
    node = next(iter(world.nodes.values()))

    async def main() -> None:
        async with trio.open_nursery() as world.nursery:
            with pytest.raises(WriteTimeout):
                await node.operate(b"k", bytes(1000))
            world.nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.soak
@pytest.mark.parametrize("start", range(1000, 1015, 5))
def test_registers_are_linearizable_in_long_histories(start: int) -> None:
    check(seed_range(start, start + 5), 1000, "GLOBAL_QUORUM")
