"""A cache of the other leaders in the region, learned from their lease requests.

It only routes requests and delays elections. A wrong entry costs time, never safety: a node that does not lead a
partition refuses its commands.
"""

from collections.abc import Collection
from dataclasses import dataclass

__all__ = ["KnownLeaders"]


@dataclass(slots=True)
class _Announcement:
    """The partitions that a node last announced, and when."""

    partitions: int
    heard_at: float


class KnownLeaders:
    """Remembers each announcement for `duration` seconds."""

    def __init__(self, duration: float) -> None:
        self._duration = duration
        self._direct: dict[str, _Announcement] = {}  # by leader; the masks are disjoint
        self._relayed: dict[str, _Announcement] = {}  # by the node that can reach the leader

    def announce(self, now: float, node: str, leading: int, renewing: int) -> int:
        """Record a lease request of `node`. Returns the partitions that it has stopped leading.

        It has a valid lease on `leading`, and this node has just granted it `renewing`. A known leader whose lease has
        lapsed stays known while it is renewing.
        """
        before = self._direct.pop(node, None)
        partitions = leading | (renewing & before.partitions if before is not None else 0)
        for other in self._direct.values():
            other.partitions &= ~partitions
        if partitions:
            self._direct[node] = _Announcement(partitions, now)
        return before.partitions & ~partitions if before is not None else 0

    def relay(self, now: float, node: str, partitions: int) -> None:
        """Record that `node` can reach the leaders of `partitions`, and so can relay commands to them."""
        self._relayed[node] = _Announcement(partitions, now)

    def renew(self, now: float, node: str) -> bool:
        """Refresh the entry of `node`, which is alive but too busy to send requests. Returns whether it is a leader."""
        if leads := node in self.direct(now):
            self._direct[node].heard_at = max(now, self._direct[node].heard_at)
        return leads

    def excuse(self, seconds: float) -> None:
        """Extend all direct entries after this node's pause of `seconds`: renewals may be waiting in its sockets."""
        for each in self._direct.values():
            each.heard_at += seconds

    def direct(self, now: float, within: float | None = None) -> dict[str, int]:
        """The partitions by leader, as announced in the last `within` seconds (default: the duration)."""
        return _live(self._direct, now, self._duration if within is None else within)

    def relayed(self, now: float, reachable: Collection[str], partitions: int) -> dict[str, int]:
        """Assign those of `partitions` that can be relayed to one `reachable` node each. Returns the masks by node."""
        found = {}
        for node, mask in _live(self._relayed, now, self._duration).items():
            if node in reachable and mask & partitions:
                found[node] = mask & partitions
                partitions &= ~mask
        return found

    def next_expiry(self, now: float) -> float | None:
        """When the next direct announcement lapses; None if there is none."""
        times = (each.heard_at + self._duration for each in self._direct.values() if each.partitions)
        return min((at for at in times if at > now), default=None)


def _live(heard: dict[str, _Announcement], now: float, seconds: float) -> dict[str, int]:
    return {node: each.partitions for node, each in heard.items() if each.partitions and each.heard_at + seconds > now}
