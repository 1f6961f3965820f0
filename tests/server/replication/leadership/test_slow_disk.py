"""A node declines leadership only if its disk stays much slower than those of a majority."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

import pytest

from everwrite.server.replication.leadership.hold_down import HOLD
from everwrite.server.replication.leadership.slow_disk import SUSTAINED_SECONDS, SlowDisk

FAST, SLOW = 0.002, 0.3


def declining(latencies: Callable[[int], Sequence[float | None]], seconds: int = 200) -> list[int]:
    """The seconds in which the first node declines."""
    policy, found = SlowDisk(), []
    for now in range(seconds):
        own, *others = latencies(now)
        for number, latency in enumerate(others):
            policy.heard(now, str(number), latency)
        policy.update(now, own, 1 + len(others))
        found += [now] * policy.declines
    return found


@pytest.mark.parametrize("others", [(FAST, FAST), (FAST, FAST, FAST, SLOW), (FAST, FAST, FAST, None)])
def test_an_outlier_declines_until_its_hold_down_is_over(others) -> None:
    found = declining(lambda now: (SLOW if now <= 50 else FAST, *others))
    assert found == list(range(int(SUSTAINED_SECONDS), 50 + int(HOLD.first)))


@pytest.mark.parametrize(
    "latencies",
    [
        pytest.param(lambda _: (SLOW, SLOW / 2, SLOW / 3), id="all disks are slow"),
        pytest.param(lambda _: (SLOW, SLOW, FAST), id="every quorum has a slow disk"),
        pytest.param(lambda _: (SLOW, FAST), id="two nodes"),
        pytest.param(lambda _: (SLOW, None, None), id="peers of an older release"),
        pytest.param(lambda _: (None, FAST, FAST), id="not measured yet"),
        pytest.param(lambda _: (0.04, FAST, FAST), id="scheduling delays"),
        pytest.param(lambda now: (SLOW if now % 4 else FAST, FAST, FAST), id="bursts"),
        pytest.param(lambda now: (FAST, FAST, FAST) if now < 9 else (SLOW, FAST, None), id="a peer is down"),
        pytest.param(lambda now: (SLOW, FAST, FAST) if now < 3 else (SLOW,) * 3, id="the peers report later"),
        pytest.param(lambda now: random.Random(now).choices((0.02, 0.1, 0.5), k=3), id="a busy machine"),
    ],
)
def test_a_node_stays_willing(latencies) -> None:
    assert declining(latencies) == []


def test_the_hold_down_doubles_if_leading_is_what_slows_the_disk() -> None:
    policy, handovers = SlowDisk(), []
    for now in (*range(1000), *range(10_000, 10_050)):
        for node in "bc":
            policy.heard(now, node, FAST)
        if policy.update(now, FAST if policy.declines else SLOW, 3):
            handovers.append(now)
    assert handovers == [3, 37, 101, 225, 469, 953, 10_004, 10_038]
