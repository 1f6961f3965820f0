"""Waits for acknowledgement, against a dumb twin."""

from __future__ import annotations

import random

import pytest

from everwrite.server.replication.protocol.cursor_waits import RegionWaits, region_positions
from everwrite.server.replication.protocol.effects import Effect, Resolve


def test_a_region_is_as_far_as_its_furthest_node() -> None:
    assert region_positions([("eu", 3), ("eu", 5), ("ap", 0)]) == {"eu": 5, "ap": 0}


class Waits(RegionWaits):
    """Waits for regions at `positions`."""

    def __init__(self, **positions: int) -> None:
        self.positions = positions
        self.effects: list[Effect] = []
        super().__init__(lambda: self.positions, self.effects.append)

    def resolved(self) -> dict[int, int]:
        """The regions reached by token, since the last call."""
        found = {effect.token: effect.regions for effect in self.effects if isinstance(effect, Resolve)}
        assert len(found) == len(self.effects)
        self.effects.clear()
        return found


@pytest.mark.parametrize("seed", range(50))
def test_waits_resolve_once_and_as_a_dumb_twin_says(seed: int) -> None:
    rng = random.Random(seed)
    waits = Waits(a=0, b=0, c=0)
    twin: dict[int, tuple[int, int, float]] = {}
    now = 0.0
    for _ in range(400):
        match rng.randrange(4):
            case 0 | 1:
                wanted = rng.choice([0, rng.randrange(900)]), rng.randrange(5), now + rng.choice([1.0, 5.0, 50.0])
                twin[waits.begin(now, *wanted)] = wanted
            case 2:
                waits.positions[rng.choice("abc")] += rng.randrange(20)
                waits.advance()
            case _:
                if twin and rng.random() < 0.2:
                    token = rng.choice(list(twin))
                    waits.cancel(token)
                    del twin[token]
                now += rng.random() * 3
                waits.expire(now)
        reached = {token: sum(held >= each[0] for held in waits.positions.values()) for token, each in twin.items()}
        over = [token for token, (_, count, deadline) in twin.items() if reached[token] >= count or deadline <= now]
        assert waits.resolved() == {token: reached[token] for token in over}
        for token in over:
            del twin[token]
        assert len(waits) == len(twin)
        assert waits.next_deadline() == min((deadline for _, _, deadline in twin.values()), default=None)


def test_without_a_deadline_it_waits_on_unless_there_are_too_few_regions() -> None:
    waits = Waits(a=0)
    token, hopeless = waits.begin(0.0, 5, 1, None), waits.begin(0.0, 5, 2, None)
    assert waits.next_deadline() is None
    waits.expire(1e12)
    assert waits.resolved() == {hopeless: 0}
    waits.positions["a"] = 5
    waits.advance()
    assert waits.resolved() == {token: 1}


def test_what_is_over_does_not_stay_in_memory() -> None:
    waits = Waits(a=0)
    blocker = waits.begin(0.0, 0, 9, 0.5)
    for number in range(1, 10_000):
        waits.begin(0.0, number, 1, 3600.0)
        waits.positions["a"] = number
        waits.advance()
    assert len(waits) == len(waits._timestamps) == 1
    assert len(waits._waits._deadlines._heap) < 200
    assert waits._waits._entries < 200
    waits.cancel(blocker)
    assert waits.next_deadline() is None
