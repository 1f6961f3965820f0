"""Who waits until this node has applied positions: of whom the logs bring what they lack. Pure.

What a replica knows more of a key is on its way in the logs that this node follows, as a change of a few bytes. Where
the state is large, it costs less to wait for that than to send the state.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterator, Mapping
from heapq import heapify, heappop, heappush
from operator import attrgetter
from typing import Final, Generic, NamedTuple, TypeVar

from everwrite.crdt.tokens import lack_of

__all__ = ["Awaited", "PositionWaits"]

Name = TypeVar("Name", bound=Hashable)


class Awaited(NamedTuple):
    """A question by its token, and the replica that has answered with positions."""

    token: int
    replica: int


class _Wait(Generic[Name]):
    def __init__(self, name: Name, number: int, positions: Mapping[int, int]) -> None:
        self.name, self.number, self.positions = name, number, positions


class PositionWaits(Generic[Name]):
    """Waits whose positions aren't reached, by name. Times are seconds of the caller's clock.

    Invariant: each is in the heap of one origin that its positions name. While that one's log isn't here far enough
    nothing else of it is looked at, so that `reached` costs as much as there are origins, however many wait.
    Entries of waits that are over are dropped lazily.
    """

    def __init__(self) -> None:
        self._waiting: Final[dict[Name, _Wait[Name]]] = {}
        # Heaps of (timestamp, number, wait) by origin, and one of (until, number, wait).
        self._by_origin: Final[dict[int, list[tuple[int, int, _Wait[Name]]]]] = {}
        self._by_time: list[tuple[float, int, _Wait[Name]]] = []
        self._entries = 0
        self._numbers = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[Name]:
        return iter(self._waiting)

    def add(self, name: Name, positions: Mapping[int, int], until: float = math.inf) -> None:
        """Wait for positions, but not for longer than `until`."""
        self._numbers += 1
        wait = self._waiting[name] = _Wait(name, self._numbers, dict(positions))
        if until != math.inf:
            heappush(self._by_time, (until, wait.number, wait))
        self._watch(wait, *next(iter(positions.items()), (0, 0)))

    def remove(self, name: Name) -> None:
        """Nobody waits for that any more, if anybody did."""
        self._waiting.pop(name, None)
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
                del self._waiting[wait.name]
                over.append(wait)
            if not heap:
                del self._by_origin[origin]
        return [wait.name for wait in sorted(over, key=attrgetter("number"))]

    def expired(self, now: float) -> list[Name]:
        """Take out those that have waited for too long."""
        over = []
        while (at := self.next_time()) is not None and at <= now:
            over.append(heappop(self._by_time)[2].name)
            self.remove(over[-1])
        return over

    def next_time(self) -> float | None:
        """When `expired` has something; None: not before something is added."""
        while self._by_time and self._is_over(self._by_time[0][2]):
            heappop(self._by_time)
        return self._by_time[0][0] if self._by_time else None

    def _is_over(self, wait: _Wait[Name]) -> bool:
        return self._waiting.get(wait.name) is not wait

    def _watch(self, wait: _Wait[Name], origin: int, timestamp: int) -> None:
        heappush(self._by_origin.setdefault(origin, []), (timestamp, wait.number, wait))
        self._entries += 1

    def _tidy(self) -> None:
        """Drop the entries of waits that are over: positions that nobody has any more are never reached."""
        self._by_time = [entry for entry in self._by_time if not self._is_over(entry[2])]
        heapify(self._by_time)
        self._entries = 0
        for origin, heap in list(self._by_origin.items()):
            heap[:] = [entry for entry in heap if not self._is_over(entry[2])]
            heapify(heap)
            self._entries += len(heap)
            if not heap:
                del self._by_origin[origin]
