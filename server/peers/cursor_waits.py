"""Whose cursors an operation waits for, and whether they are far enough.

Like the quorum package of etcd's raft: a requirement looks at positions that were acknowledged and
says `PENDING`, `WON` or `LOST`; it knows nothing of connections or time. `AckWaits` keeps those
that are under way with their deadlines.
"""

from __future__ import annotations

import enum
import heapq
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from everwrite.server.peers.effects import Effect, Resolve
from everwrite.server.util.deadlines import Deadlines

__all__ = ["AckWaits", "RegionWaits", "Verdict", "position_of_count", "region_positions", "regions_reached", "verdict"]


class Verdict(enum.Enum):
    """Where a requirement stands. `LOST`: no further acknowledgement can fulfil it."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def region_positions(acknowledged: Iterable[tuple[str, int]], required: Mapping[str, int] = {}) -> dict[str, int]:
    """The position of each region: the furthest that so many of its nodes as are `required` have acknowledged.

    `acknowledged` gives (region, timestamp) of each node, 0 for one that has acknowledged nothing. Of a region of which
    `required` says nothing one node is enough.
    """
    by_region: dict[str, list[int]] = {}
    for region, timestamp in acknowledged:
        by_region.setdefault(region, []).append(timestamp)
    positions = {}
    for region, timestamps in by_region.items():
        needed = required.get(region, 1)
        positions[region] = sorted(timestamps, reverse=True)[needed - 1] if needed <= len(timestamps) else 0
    return positions


def regions_reached(positions: Mapping[str, int], timestamp: int) -> int:
    """How many regions hold everything up to `timestamp`."""
    return sum(position >= timestamp for position in positions.values())


def verdict(positions: Mapping[str, int], timestamp: int, count: int) -> Verdict:
    """Whether `count` regions hold everything up to `timestamp`."""
    if regions_reached(positions, timestamp) >= count:
        return Verdict.WON
    return Verdict.LOST if count > len(positions) else Verdict.PENDING


def position_of_count(positions: Mapping[str, int], count: int) -> int:
    """The newest timestamp that at least `count` regions hold; -1 when there are fewer regions."""
    if count > len(positions):
        return -1
    return sorted(positions.values(), reverse=True)[count - 1]


class AckWaits:
    """The waits for acknowledgement that are under way.

    Invariants: each token is resolved once, or cancelled. An advance costs in proportion to what
    it resolves, not to what waits. Deadlines are seconds of the caller's clock.
    """

    def __init__(self) -> None:
        self._waits: Final[dict[int, int]] = {}  # token -> timestamp
        # Heaps of (timestamp, token); entries of waits that are over are dropped lazily.
        self._by_count: Final[dict[int, list[tuple[int, int]]]] = {}
        self._deadlines = Deadlines(self._waits)
        self._next_token = 1

    def __len__(self) -> int:
        return len(self._waits)

    def add(self, timestamp: int, count: int, deadline: float | None) -> int:
        """Start to wait until `count` regions hold `timestamp`; None: without end. Returns the token."""
        token = self._next_token
        self._next_token += 1
        self._waits[token] = timestamp
        heapq.heappush(self._by_count.setdefault(count, []), (timestamp, token))
        self._deadlines.add(math.inf if deadline is None else deadline, token)
        self._compact()
        return token

    def cancel(self, token: int) -> None:
        """Forget a wait; nothing happens when it is over already."""
        self._waits.pop(token, None)

    def advance(self, positions: Mapping[str, int]) -> list[tuple[int, int]]:
        """Take out the waits that are won: (token, regions that hold it)."""
        won: list[tuple[int, int]] = []
        for count, heap in list(self._by_count.items()):
            reached = position_of_count(positions, count) if count > 0 else None
            while heap and (reached is None or heap[0][0] <= reached or heap[0][1] not in self._waits):
                timestamp, token = heapq.heappop(heap)
                if self._waits.pop(token, None) is not None:
                    won.append((token, regions_reached(positions, timestamp)))
            if not heap:
                del self._by_count[count]
        return won

    def expire(self, now: float, positions: Mapping[str, int]) -> list[tuple[int, int]]:
        """Take out the waits whose deadline has come: (token, regions that hold it)."""
        return [(token, regions_reached(positions, self._waits.pop(token))) for token in self._deadlines.take(now)]

    def next_deadline(self) -> float | None:
        """When the next wait is over at the latest; None when nothing with a deadline waits."""
        return self._deadlines.next_time()

    def _compact(self) -> None:
        # A wait that is won long before its deadline must not stay in memory until then.
        if sum(map(len, self._by_count.values())) > 2 * len(self._waits) + 64:
            for count, heap in list(self._by_count.items()):
                heap[:] = [entry for entry in heap if entry[1] in self._waits]
                heapq.heapify(heap)
                if not heap:
                    del self._by_count[count]


class RegionWaits:
    """The waits of a node for other regions. `positions` says how far each is now, `emit` takes the `Resolve`s."""

    def __init__(self, positions: Callable[[], Mapping[str, int]], emit: Callable[[Effect], None]) -> None:
        self._waits = AckWaits()
        self._positions = positions
        self._emit = emit

    def __len__(self) -> int:
        return len(self._waits)

    def begin(self, now: float, timestamp: int, count: int, deadline: float | None) -> int:
        """Wait; see `Replicator.wait`. The token."""
        state = verdict(self._positions(), timestamp, count)
        over = state is Verdict.WON or (state is Verdict.LOST and deadline is None)
        token = self._waits.add(timestamp, count, now if over else deadline)
        self.expire(now)
        return token

    def cancel(self, token: int) -> None:
        """Forget a wait."""
        self._waits.cancel(token)

    def advance(self) -> None:
        """A region is further than before."""
        if len(self._waits):
            self._tell(self._waits.advance(self._positions()))

    def expire(self, now: float) -> None:
        """End those whose deadline has come."""
        if len(self._waits):
            self._tell(self._waits.expire(now, self._positions()))

    def next_deadline(self) -> float | None:
        """When `expire` is due; None: not before another wait begins."""
        return self._waits.next_deadline()

    def _tell(self, over: Iterable[tuple[int, int]]) -> None:
        for token, regions in over:
            self._emit(Resolve(token, regions))
