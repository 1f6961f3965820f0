"""Waiting until positions are applied: who is woken, when, and what it costs those who aren't."""

from __future__ import annotations

from random import Random

import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from everwrite.crdt.clock import covers
from everwrite.server.replication.protocol.position_waits import PositionWaits
from everwrite.server.replication.replicator.arrivals import Arrivals
from tests.support.stores import open_store

ORIGINS = range(1, 6)


class Applied(dict[int, int]):
    """A vector that counts how often it is looked at."""

    looks = 0

    def get(self, origin: int, default: int = 0) -> int:  # type: ignore[override]
        self.looks += 1
        return super().get(origin, default)


@given(st.integers(0, 2**32))
def test_waits_are_over_exactly_when_their_positions_are_reached(seed: int) -> None:
    random = Random(seed)
    waits: PositionWaits[int] = PositionWaits()
    model: dict[int, dict[int, int]] = {}
    applied: dict[int, int] = {}
    for name in range(300):
        what = random.random()
        if what < 0.5:
            origins = random.sample(ORIGINS, random.randint(0, 3))
            # Some come again under the name of an earlier one.
            name = random.choice([name, *model])
            model.pop(name, None)
            waits.remove(name)
            model[name] = {origin: random.randint(1, 60) for origin in origins}
            waits.add(name, model[name])
        elif what < 0.7 and model:
            name = random.choice(list(model))
            del model[name]
            waits.remove(name)
        else:
            origin = random.choice(ORIGINS)
            applied[origin] = applied.get(origin, 0) + random.randint(0, 9)
            over = [name for name, positions in model.items() if covers(applied, positions)]
            assert waits.reached(applied) == over
            for name in over:
                del model[name]
        assert list(waits) == list(model)


def test_to_look_costs_no_more_when_more_wait() -> None:
    waits: PositionWaits[int] = PositionWaits()
    for name in range(10_000):
        waits.add(name, {1: 100 + name, 2: 5})
    applied = Applied({1: 99, 2: 5})
    assert waits.reached(applied) == []
    assert applied.looks == 1
    applied[1] = 101
    assert waits.reached(applied) == [0, 1]
    assert applied.looks < 10


def test_what_is_never_reached_is_forgotten_with_whoever_waited() -> None:
    waits: PositionWaits[int] = PositionWaits()
    for name in range(10_000):
        waits.add(name, {1: 100})
        waits.remove(name)
    assert waits._entries < 100
    assert sum(map(len, waits._by_origin.values())) == waits._entries


def test_those_that_have_waited_for_too_long() -> None:
    waits: PositionWaits[str] = PositionWaits()
    assert waits.next_time() is None
    waits.add("a", {1: 100}, 5.0)
    waits.add("b", {1: 100})
    waits.add("c", {1: 50}, 3.0)
    waits.add("d", {1: 100}, 4.0)
    waits.remove("d")
    assert waits.reached({1: 50}) == ["c"]
    assert (waits.next_time(), waits.expired(4.9), waits.expired(5.0)) == (5.0, [], ["a"])
    assert (waits.next_time(), list(waits)) == (None, ["b"])


def test_tasks_are_woken_when_the_log_has_brought_what_they_wait_for() -> None:
    store = open_store(1)
    arrivals = Arrivals(store)
    woken: list[str] = []

    async def wait(name: str, *positions: dict[int, int]) -> None:
        await arrivals.reach(*positions)
        woken.append(name)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait, "now", {})
            nursery.start_soon(wait, "one", {7: 1})
            nursery.start_soon(wait, "both", {7: 1, 8: 1})
            nursery.start_soon(wait, "any", {7: 9}, {8: 1})
            nursery.start_soon(wait, "none")
            for origin, expected in ((9, ["now"]), (7, ["one"]), (8, ["any", "both"])):
                store.claim({origin: 1})
                arrivals.log_grew()
                await trio.testing.wait_all_tasks_blocked()
                assert sorted(woken) == expected
                woken.clear()
            nursery.cancel_scope.cancel()
        assert len(arrivals._waits) == 0

    trio.run(main)
    store.close()
