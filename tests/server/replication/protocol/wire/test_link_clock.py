"""The estimate of a peer's steady clock."""

import pytest

from everwrite.server.replication.protocol.wire.link_clock import LinkClock


def test_the_fastest_message_decides():
    clock = LinkClock(100.0)
    clock.heard(101.5, 1_000_000)
    assert clock.peer_age_us(102.0) == 1_500_000
    clock.heard(102.0, 2_000_000)
    clock.heard(102.0, 1_200_000)
    assert clock.peer_age_us(103.0) == 3_000_000


@pytest.mark.parametrize("rate", [0.95, 1.05])
def test_drift_does_not_accumulate(rate):
    clock = LinkClock(0.0)
    for second in range(1000):
        clock.heard(second, int(second * rate * 1e6))
    assert clock.peer_age_us(999.0) == pytest.approx(999 * rate * 1e6, abs=2)


def test_a_rest_allows_for_a_slower_clock_throughout() -> None:
    clock = LinkClock(0.0)
    clock.heard(0.0, 0)
    clock.heard(30.0, 28_000_000, rest_seconds=29.0)
    assert clock.peer_age_us(30.0) == 28_000_000
