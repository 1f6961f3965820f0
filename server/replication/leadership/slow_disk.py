"""Slow-disk detection: a node declines leadership while its fsync is much slower than its peers'.

A leader's fsync is part of every write, whereas a quorum can do without one slow follower.
"""

import math
from collections.abc import Sequence
from typing import Final

from everwrite.server.replication.leadership.hold_down import HoldDown

__all__ = ["SlowDisk", "may_be_slow"]

# A disk is slow if an fsync takes longer than this, and `SLOW_RATIO` times as long as at a majority of the nodes.
SLOW_SECONDS: Final = 0.05
SLOW_RATIO: Final = 4.0
SUSTAINED_SECONDS: Final = 3.0  # how long a disk must be slow before the node declines
REPORT_SECONDS: Final = 3.0  # how long a peer's latency counts


class SlowDisk:
    """Compares this node's typical fsync latency with those of its region. Latencies are in seconds."""

    def __init__(self) -> None:
        self.declines = False  # this node should avoid leading
        self._peers: dict[str, tuple[float, float]] = {}  # by node: the time of its last report, and its latency
        self._slow_since = math.inf  # infinite while the disk is not slow
        self._hold_down = HoldDown()

    def heard(self, now: float, node: str, latency: float | None) -> None:
        """Record the latency of another data node of the region; None if it reports none."""
        if latency is not None:
            self._peers[node] = now, latency

    def update(self, now: float, latency: float | None, nodes: int) -> bool:
        """Update `declines` from this node's latency, among `nodes` data nodes. Returns whether it became True."""
        self._peers = {node: each for node, each in self._peers.items() if now - each[0] < REPORT_SECONDS}
        slow = latency is not None and _is_outlier(latency, [each for _, each in self._peers.values()], nodes)
        self._slow_since = min(self._slow_since, now) if slow else math.inf
        begins = now - self._slow_since >= SUSTAINED_SECONDS and self._hold_down.extend(now)
        self.declines = self._hold_down.holds(now)
        return begins


def may_be_slow(latency: float | None) -> bool:
    """Whether a disk with this latency has to be compared with the others."""
    return latency is not None and latency > SLOW_SECONDS


def _is_outlier(latency: float, others: Sequence[float], nodes: int) -> bool:
    """Whether a majority is much faster. Otherwise another leader would wait for a slow disk too."""
    return latency > SLOW_SECONDS and 2 * sum(latency > SLOW_RATIO * other for other in others) > nodes
