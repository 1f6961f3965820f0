"""WAIT: how far other regions have acknowledged this node's log, and the clients that wait for them. Sans-I/O."""

import itertools
import math
from collections.abc import Callable, Iterable, Mapping

from everwrite.server.replication.protocol.effects import Effect, Resolve
from everwrite.server.replication.protocol.position_waits import PositionWaits

__all__ = ["RegionWaits", "region_positions"]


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


class RegionWaits:
    """Waits until a number of regions hold a timestamp. Each token is resolved once, or cancelled.

    `positions` gives the current position of each region; `emit` takes the `Resolve` effects.
    """

    def __init__(self, positions: Callable[[], Mapping[str, int]], emit: Callable[[Effect], None]) -> None:
        self._waits: PositionWaits[int] = PositionWaits()
        self._timestamps: dict[int, int] = {}
        self._tokens = itertools.count(1)
        self._positions = positions
        self._emit = emit

    def __len__(self) -> int:
        return len(self._waits)

    def begin(self, now: float, timestamp: int, count: int, deadline: float | None) -> int:
        """Wait; see `Replicator.wait`. The token."""
        positions, token = self._positions(), next(self._tokens)
        if _reached(positions, timestamp) >= count or (deadline is None and count > len(positions)):
            deadline = now
        self._timestamps[token] = timestamp
        # Offset by one, so that even timestamp 0 is not reached while there are fewer than `count` regions.
        self._waits.add(token, {count: timestamp + 1}, math.inf if deadline is None else deadline)
        self.expire(now)
        return token

    def cancel(self, token: int) -> None:
        """Forget a wait."""
        self._waits.remove(token)
        self._timestamps.pop(token, None)

    def advance(self) -> None:
        """A region is further than before."""
        if self._timestamps:
            ranked = sorted(self._positions().values(), reverse=True)
            self._resolve(self._waits.reached({count: held + 1 for count, held in enumerate(ranked, 1)}))

    def expire(self, now: float) -> None:
        """End those whose deadline has come."""
        if self._timestamps:
            self._resolve(self._waits.expired(now))

    def next_deadline(self) -> float | None:
        """When `expire` is due; None: not before another wait begins."""
        return self._waits.next_time()

    def _resolve(self, tokens: list[int]) -> None:
        positions = self._positions() if tokens else {}
        for token in tokens:
            self._emit(Resolve(token, _reached(positions, self._timestamps.pop(token))))


def _reached(positions: Mapping[str, int], timestamp: int) -> int:
    return sum(position >= timestamp for position in positions.values())
