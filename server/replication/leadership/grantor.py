"""The grantor: a replica's side of a lease, which records the promises that it has made.

Invariant: a partition is promised to at most one holder, and passes to another only after the promise has expired or
the holder has released it. Any two majorities share a grantor, so no two nodes hold a valid lease at once.

Promises are kept only in memory. `Leases` therefore puts the grants of a restarted node on probation.
"""

from dataclasses import dataclass

__all__ = ["Grantor"]


@dataclass(slots=True)
class _Promise:
    """A promise to one holder not to grant some partitions to any other."""

    # Invariant: the masks of all promises are disjoint.
    partitions: int
    # From this time on, another holder may take the partitions. Until one does, the promise stays on record, so that
    # the holder can renew it without a break.
    expires_at: float
    # The holder issues no timestamp above this under the promise.
    ceiling: int


class Grantor:
    """Grants leases of `duration` seconds. A holder is identified by its origin: a new incarnation is a new holder."""

    def __init__(self, duration: float, floor: int = 0) -> None:
        # An upper bound on the timestamps written under promises that were released or passed to another holder. The
        # next leader starts above it, so that its writes are ordered after its predecessors'. It never decreases.
        self.floor = floor
        self._duration = duration
        self._promises: dict[int, _Promise] = {}  # by the holder's origin

    def request(self, now: float, holder: int, wanted: int, ceiling: int, issued: int) -> tuple[int, int]:
        """Promise a holder the requested partitions that are free, and release its other partitions.

        Args:
            holder: The origin of the requesting node.
            wanted: The mask of all partitions that it wants to lead.
            ceiling: The upper bound of the timestamps that it will issue under this lease.
            issued: The timestamp of its last write.

        Returns:
            The mask of the granted partitions, and the subset that is *fresh*: not promised to this holder last.
        """
        previous = self._promises.get(holder)
        if previous is not None and previous.expires_at > now and ceiling < previous.ceiling:
            # Ceilings rise, so a later request has overtaken this one on another connection. It releases nothing.
            return 0, 0
        self._promises.pop(holder, None)
        before = previous.partitions if previous is not None else 0
        if before & ~wanted:
            # After a release the holder's last write is known, which is a tighter bound than its ceiling.
            self.floor = max(self.floor, issued)
        granted = wanted & ~self.promised(now)
        for other, promise in list(self._promises.items()):
            if promise.partitions & granted:
                # This promise has expired, and its holder may have written up to the ceiling.
                self.floor = max(self.floor, promise.ceiling)
                promise.partitions &= ~granted
                if not promise.partitions:
                    del self._promises[other]
        if granted:
            self._promises[holder] = _Promise(granted, now + self._duration, max(ceiling, issued))
        return granted, granted & ~before

    def prolong(self, now: float, holder: int) -> None:
        """Keep the promise to `holder` for another duration.

        This is always safe: it delays other candidates, but does not extend the holder's lease.
        """
        if (promise := self._promises.get(holder)) is not None:
            promise.expires_at = max(promise.expires_at, now + self._duration)

    def promised(self, now: float, *, besides: int | None = None) -> int:
        """The mask of the partitions under an unexpired promise to any holder except `besides`."""
        live = (each for holder, each in self._promises.items() if holder != besides and each.expires_at > now)
        return sum(promise.partitions for promise in live)

    def next_expiry(self, now: float, *, besides: int) -> float | None:
        """When the next promise to a holder other than `besides` expires; None if there is none."""
        times = (each.expires_at for holder, each in self._promises.items() if holder != besides)
        return min((at for at in times if at > now), default=None)
