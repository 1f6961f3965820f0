"""The delays of exponential backoff."""

import random

from everwrite.util.backoff import Backoff


def test_delay_doubles_up_to_the_longest():
    assert [Backoff(0.5, 5).delay(retries) for retries in (0, 1, 2, 3, 4, 10**6)] == [0.5, 1, 2, 4, 5, 5]


def test_jitter_spreads_over_the_upper_half():
    rng = random.Random(1)
    delays = [Backoff(1, 8).jittered(9, rng) for _ in range(200)]
    assert 4 <= min(delays) < 4.2
    assert 7.8 < max(delays) <= 8
