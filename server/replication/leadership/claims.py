"""Which other nodes lead which partitions, as far as this node has heard.

Claims only route requests and delay elections. A wrong one costs time, never safety: a node that does not lead a
partition refuses its commands.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

__all__ = ["Claims"]


@dataclass(slots=True)
class _Claim:
    partitions: int
    heard_at: float


class Claims:
    """Remembers each claim for `duration` seconds."""

    def __init__(self, duration: float) -> None:
        self._duration = duration
        self._direct: dict[str, _Claim] = {}
        self._relayed: dict[str, _Claim] = {}  # by the node that can reach the leader

    def claim(self, now: float, node: str, leading: int, renewing: int) -> int:
        """`node` has a valid lease on `leading`, and was granted `renewing`, where its lease may have lapsed.

        Returns the partitions that it no longer claims.
        """
        before = self._direct.pop(node, None)
        partitions = leading | (renewing & before.partitions if before is not None else 0)
        for other in self._direct.values():
            other.partitions &= ~partitions
        if partitions:
            self._direct[node] = _Claim(partitions, now)
        return before.partitions & ~partitions if before is not None else 0

    def relay(self, now: float, node: str, partitions: int) -> None:
        """`node` can reach the leaders of `partitions`."""
        self._relayed[node] = _Claim(partitions, now)

    def renew(self, now: float, node: str) -> bool:
        """`node` is alive but cannot send requests. Returns whether it has a claim, which then begins anew."""
        if claims := node in self.direct(now):
            self._direct[node].heard_at = max(now, self._direct[node].heard_at)
        return claims

    def excuse(self, seconds: float) -> None:
        """This node was paused for `seconds`, so renewals may be waiting in its sockets."""
        for claim in self._direct.values():
            claim.heard_at += seconds

    def direct(self, now: float, within: float | None = None) -> dict[str, int]:
        """The partitions by leader, of claims younger than `within` seconds (default: the duration)."""
        return _live(self._direct, now, self._duration if within is None else within)

    def relayed(self, now: float, reachable: Collection[str], partitions: int) -> dict[str, int]:
        """Those of `partitions` whose leader a `reachable` node can reach, by that node."""
        found = {}
        for node, mask in _live(self._relayed, now, self._duration).items():
            if node in reachable and mask & partitions:
                found[node] = mask & partitions
                partitions &= ~mask
        return found

    def next_expiry(self, now: float) -> float | None:
        """When the next direct claim lapses; None if there is none."""
        times = (claim.heard_at + self._duration for claim in self._direct.values() if claim.partitions)
        return min((at for at in times if at > now), default=None)


def _live(claims: dict[str, _Claim], now: float, seconds: float) -> dict[str, int]:
    return {node: each.partitions for node, each in claims.items() if each.partitions and each.heard_at + seconds > now}
