"""The size of a pipeline's batches follows the link to their home."""

import pytest

from everwrite.server.requests.deferred.batch_limits import BYTES_FIRST, BYTES_MAX, LOWERED_SECONDS, BatchLimits

TIMEOUT_SECONDS, ROUND_TRIP_SECONDS = 2.0, 0.15


def send(limits, bytes_per_second, batches=12):
    """The fractions of the timeout that full batches take. Their values return as states."""
    used = []
    for _ in range(batches):
        size = limits["far"]
        used.append(min(1, (ROUND_TRIP_SECONDS + 2 * size / bytes_per_second) / TIMEOUT_SECONDS))
        limits.observe("far", size, used[-1])
    return used


@pytest.mark.parametrize("bytes_per_second", [200_000, 500_000, 2_000_000])
def test_no_batch_times_out_on_a_narrow_link(bytes_per_second):
    assert max(send(BatchLimits(lambda: 0.0), bytes_per_second)) < 1


def test_the_limit_follows_a_link_that_slows_down_and_recovers():
    limits = BatchLimits(lambda: 0.0)
    send(limits, 100e6, 3)
    assert limits["far"] == BYTES_MAX > limits["other"]
    assert max(send(limits, 50_000)[3:]) <= 0.5
    send(limits, 100e6, 7)
    assert limits["far"] == BYTES_MAX


def test_small_batches_do_not_raise_the_limit():
    limits = BatchLimits(lambda: 0.0)
    first = limits["far"]
    for _ in range(10):
        limits.observe("far", 1000, 0.01)
    assert limits["far"] == first


@pytest.mark.parametrize(("time_used", "recovers"), [(0.01, True), (0.3, False)])
def test_large_commands_raise_the_limit_unless_batches_are_slow(time_used, recovers):
    now = 0.0
    limits = BatchLimits(lambda: now)
    limits.observe("far", 1000, 1.0)
    lowered = limits["far"]
    now += 0.9 * LOWERED_SECONDS
    limits.observe("far", 1000, time_used)
    limits.exceeded("far")
    assert limits["far"] == lowered < BYTES_FIRST
    now += 0.9 * LOWERED_SECONDS
    limits.exceeded("far")
    assert limits["far"] == (2 * lowered if recovers else lowered)


def test_the_limit_outlasts_an_idle_time():
    now = 0.0
    limits = BatchLimits(lambda: now)
    send(limits, 50_000)
    now += 10 * LOWERED_SECONDS
    assert max(send(limits, 50_000)) <= 0.5
