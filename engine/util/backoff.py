"""Exponential backoff, without a clock: the caller counts its failures and does the waiting."""

import random
from typing import NamedTuple

__all__ = ["Backoff"]


class Backoff(NamedTuple):
    """A delay that doubles with each retry, from `first` up to `longest` seconds."""

    first: float
    longest: float

    def delay(self, retries: int) -> float:
        """The seconds to wait after `retries` earlier waits."""
        return min(self.longest, self.first * 2.0 ** min(retries, 64))  # a float overflows at 2**1024

    def jittered(self, retries: int, rng: random.Random) -> float:
        """Between half of `delay` and all of it, so that callers that failed together do not retry together."""
        return self.delay(retries) * rng.uniform(0.5, 1.0)
