"""A replica's side of leases: the promises that it has made.

Invariant: a partition is promised to at most one holder, and passes to another only after the promise has expired or
the holder has released it.
"""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["Grantor"]


@dataclass(slots=True)
class _Promise:
    partitions: int
    expires_at: float
    ceiling: int


class Grantor:
    """Grants leases of `duration` seconds. Holders are named by their origins, so a crashed node is a new holder.

    `floor` is a timestamp above every write made under a promise that has ended.
    """

    def __init__(self, duration: float, floor: int = 0) -> None:
        self.floor = floor
        self._duration = duration
        self._promises: dict[int, _Promise] = {}

    def request(self, now: float, holder: int, wanted: int, ceiling: int, issued: int) -> tuple[int, int]:
        """Promise `holder` what is free of the partitions `wanted`, and release its other partitions.

        Under the new lease it issues no timestamp above `ceiling`; so far it has issued none above `issued`. Returns
        the partitions granted, and those of them that were not promised to it before.
        """
        previous = self._promises.get(holder)
        if previous is not None and previous.expires_at > now and ceiling < previous.ceiling:
            # Ceilings rise, so a later request has overtaken this one on another connection. It releases nothing.
            return 0, 0
        self._promises.pop(holder, None)
        before = previous.partitions if previous is not None else 0
        if before & ~wanted:
            self.floor = max(self.floor, issued)
        granted = wanted & ~self.promised(now)
        for other, promise in list(self._promises.items()):
            if promise.partitions & granted:
                self.floor = max(self.floor, promise.ceiling)
                promise.partitions &= ~granted
                if not promise.partitions:
                    del self._promises[other]
        if granted:
            self._promises[holder] = _Promise(granted, now + self._duration, max(ceiling, issued))
        return granted, granted & ~before

    def prolong(self, now: float, holder: int) -> None:
        """Keep the promise to `holder` for another duration. That gives it no longer lease, so it is always safe."""
        if (promise := self._promises.get(holder)) is not None:
            promise.expires_at = max(promise.expires_at, now + self._duration)

    def promised(self, now: float, *, besides: int | None = None) -> int:
        """The partitions under an unexpired promise, to any holder but `besides`."""
        live = (each for holder, each in self._promises.items() if holder != besides and each.expires_at > now)
        return sum(promise.partitions for promise in live)

    def next_expiry(self, now: float, *, besides: int) -> float | None:
        """When the next promise to a holder other than `besides` expires; None if there is none."""
        times = (each.expires_at for holder, each in self._promises.items() if holder != besides)
        return min((at for at in times if at > now), default=None)
