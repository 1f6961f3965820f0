"""Waits for log positions, with deadlines. Sans-I/O.

A position is a timestamp per key of a vector: per origin for what this node has applied (quorum reads, sessions, home
moves), per number of regions for what others have acknowledged (WAIT).
"""

import math
from collections.abc import Hashable, Iterator, Mapping
from heapq import heapify, heappop, heappush
from operator import attrgetter
from typing import Final, NamedTuple

from everwrite.crdt.tokens import lack_of
from everwrite.server.common.util.deadlines import Deadlines

__all__ = ["Awaited", "PositionWaits"]


class Awaited(NamedTuple):
    """A question by its token, and the replica that has answered with positions."""

    token: int
    replica: int


class _Wait[Name: Hashable]:
    def __init__(self, name: Name, number: int, positions: Mapping[int, int]) -> None:
        self.name, self.number, self.positions = name, number, positions


class PositionWaits[Name: Hashable]:
    """Waits whose positions aren't reached, by name. Times are seconds of the caller's clock.

    Invariant: each is in the heap of one origin that its positions name. While that one's log isn't here far enough
    nothing else of it is looked at, so that `reached` costs as much as there are origins, however many wait.
    Entries of waits that are over are dropped lazily.
    """

    def __init__(self) -> None:
        self._waiting: Final[dict[Name, _Wait[Name]]] = {}
        self._by_number: Final[dict[int, _Wait[Name]]] = {}
        # Heaps of (timestamp, number, wait).
        self._by_origin: Final[dict[int, list[tuple[int, int, _Wait[Name]]]]] = {}
        self._deadlines = Deadlines(self._by_number)
        self._entries = 0
        self._numbers = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[Name]:
        return iter(self._waiting)

    def add(self, name: Name, positions: Mapping[int, int], until: float = math.inf) -> None:
        """Wait for positions, but not for longer than `until`."""
        self.remove(name)
        self._numbers += 1
        wait = self._waiting[name] = self._by_number[self._numbers] = _Wait(name, self._numbers, dict(positions))
        self._deadlines.add(until, wait.number)
        self._watch(wait, *next(iter(positions.items()), (0, 0)))

    def remove(self, name: Name) -> None:
        """Nobody waits for that any more, if anybody did."""
        if (wait := self._waiting.pop(name, None)) is not None:
            del self._by_number[wait.number]
        if self._entries > 2 * len(self._waiting) + 64:
            self._tidy()

    def reached(self, applied: Mapping[int, int]) -> list[Name]:
        """Take out the waits that are over now that so much is applied, in the order in which they came."""
        over: list[_Wait[Name]] = []
        for origin in list(self._by_origin):
            heap, held = self._by_origin[origin], applied.get(origin, 0)
            while heap and heap[0][0] <= held:
                wait = heappop(heap)[2]
                self._entries -= 1
                if self._is_over(wait):
                    continue
                lack = lack_of(applied, wait.positions)
                if lack is not None:
                    self._watch(wait, lack.origin, lack.wanted)
                    continue
                del self._waiting[wait.name], self._by_number[wait.number]
                over.append(wait)
            if not heap:
                del self._by_origin[origin]
        return [wait.name for wait in sorted(over, key=attrgetter("number"))]

    def expired(self, now: float) -> list[Name]:
        """Take out the waits whose deadline has come; with `now` infinite, all of them."""
        over = [self._by_number[number].name for number in self._deadlines.take(now)]
        for name in over:
            self.remove(name)
        return over

    def next_time(self) -> float | None:
        """When `expired` has something; None: not before something is added."""
        return self._deadlines.next_time()

    def _is_over(self, wait: _Wait[Name]) -> bool:
        return wait.number not in self._by_number

    def _watch(self, wait: _Wait[Name], origin: int, timestamp: int) -> None:
        heappush(self._by_origin.setdefault(origin, []), (timestamp, wait.number, wait))
        self._entries += 1

    def _tidy(self) -> None:
        """Drop the entries of waits that are over: positions that nobody has any more are never reached."""
        self._entries = 0
        for origin, heap in list(self._by_origin.items()):
            heap[:] = [entry for entry in heap if not self._is_over(entry[2])]
            heapify(heap)
            self._entries += len(heap)
            if not heap:
                del self._by_origin[origin]
