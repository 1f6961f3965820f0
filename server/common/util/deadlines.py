"""When each of many things is due. No I/O, no clock."""

import heapq
import math
from collections.abc import Collection
from typing import Final

__all__ = ["Deadlines"]


class Deadlines:
    """Times by number. Those of numbers that are no longer `live` don't count, and are dropped some time later.

    To look at the next one costs nothing for the others.
    """

    def __init__(self, live: Collection[int]) -> None:
        self._live: Final = live
        self._heap: list[tuple[float, int]] = []

    def add(self, at: float, number: int) -> None:
        """This number is due at that time; infinity: when `take` is called for the last time."""
        heapq.heappush(self._heap, (at, number))
        # What is over long before it is due must not stay in memory until then.
        if len(self._heap) > 2 * len(self._live) + 64:
            self._heap = [entry for entry in self._heap if entry[1] in self._live]
            heapq.heapify(self._heap)

    def take(self, now: float) -> list[int]:
        """Take out those that are due."""
        due: list[int] = []
        while self._heap and self._heap[0][0] <= now:
            _, number = heapq.heappop(self._heap)
            if number in self._live:
                due.append(number)
        return due

    def next_time(self) -> float | None:
        """When `take` has something; None: not before something is added."""
        while self._heap and self._heap[0][1] not in self._live:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap and self._heap[0][0] < math.inf else None
