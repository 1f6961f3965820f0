"""How much repairs hold back for the sake of requests, by the 99th percentile of their latency. Sans-I/O."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from typing import Final

__all__ = ["SLOWDOWN_MAX", "RepairPace"]

P99_SECONDS: Final = 0.01
WINDOW_SECONDS: Final = 0.25
# A repair has to end also on a node that is always busy.
SLOWDOWN_MAX: Final = 8
# Shorter than a portion takes, so that portions follow each other as fast as the event loop turns.
SLOWDOWN_IDLE: Final = 1 / 32


class RepairPace:
    """Doubles the pauses of repairs after each window in which requests were slow, and halves them after any other.

    After a window without requests there are almost none. `latency` gives the histograms of `Frontend.latency`.
    `crowded` tells whether requests wait for admission: those over HTTP are in no histogram.
    """

    def __init__(
        self,
        latency: Callable[[], tuple[Sequence[float], Mapping[str, Sequence[int]]]] = lambda: ((), {}),
        crowded: Callable[[], bool] = lambda: False,
    ) -> None:
        self._latency = latency
        self._crowded = crowded
        self._slowdown = 1.0
        self._began = -math.inf
        self._all = self._slow = 0

    def slowdown(self, now: float) -> float:
        """How many times as long as usual to pause; `now` in seconds."""
        if now - self._began >= WINDOW_SECONDS:
            bounds, families = self._latency()
            counts = [families.get(name, ()) for name in ("read", "write")]
            first_slow = bisect_right(bounds, P99_SECONDS)
            total, slow = sum(map(sum, counts)), sum(sum(each[first_slow:]) for each in counts)
            if 100 * (slow - self._slow) > total - self._all or self._crowded():
                self._slowdown = min(SLOWDOWN_MAX, 2 * max(1, self._slowdown))
            elif total == self._all:
                self._slowdown = SLOWDOWN_IDLE
            else:
                self._slowdown = max(1, self._slowdown / 2)
            self._began, self._all, self._slow = now, total, slow
        return self._slowdown
