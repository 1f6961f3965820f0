"""The commit watchdog, which measures how long each partition has failed to commit.

Every node can measure it: a leader's lease requests name its last write, and it announces its commit positions.
"""

import math
from collections.abc import Mapping
from typing import Final

__all__ = ["CommitWatch"]

# The thresholds below are multiples of the request timeout, or of this many seconds if that is longer.
UNIT_SECONDS_MIN: Final = 2.0
# The reactions to a stall. Each has time to work before the next one.
STEP_DOWN: Final = 2.0  # the leader hands over
UNHEALTHY: Final = 4.5  # the node reports the fault


class CommitWatch:
    """Tracks the *stalled* partitions: those without a leader, or whose leader has writes but commits none.

    A slow leader that still commits is not stalled.
    """

    def __init__(self, request_timeout: float) -> None:
        self.unit = max(request_timeout, UNIT_SECONDS_MIN)  # in seconds
        self._issued: dict[str, tuple[int, int]] = {}  # by node: its origin, and the timestamp of its last write
        self._commits: dict[int, frozenset[int]] = {}  # by origin: its commit positions at the last `update`
        self._stalls: list[tuple[float, int]] = []  # since when, and which partitions; the masks are disjoint
        self._busy_at = -math.inf  # of the last busy signal

    def heard(self, node: str, origin: int, issued: int) -> None:
        """Record that a node, possibly this one, has written up to the timestamp `issued`."""
        self._issued[node] = origin, issued

    def update(
        self, now: float, watched: int, leaders: Mapping[str, int], commits: Mapping[int, Mapping[int, int]]
    ) -> None:
        """Reassess the `watched` partitions from their `leaders` and `Ledger.commits`. No others count as stalled."""
        stalled, before, self._commits = watched, self._commits, {}
        for node, led in leaders.items():
            origin, issued = self._issued.get(node, (0, 0))
            positions = commits.get(origin, {})
            self._commits[origin] = frozenset(positions)
            for position, partitions in positions.items():
                # The leader has committed all of its writes, or this position is new since the last update.
                if position >= issued or position not in before.get(origin, (position,)):
                    stalled &= ~(partitions & led)
        self._stalls = [(since, partitions & stalled) for since, partitions in self._stalls if partitions & stalled]
        if begun := stalled & ~sum(partitions for _, partitions in self._stalls):
            self._stalls.append((now, begun))

    def busy(self, now: float, *, leads: bool) -> None:
        """Record a busy signal from a node whose event loop is stalled.

        A busy leader may be running a long command, so all stalls start anew. A busy follower's disk may hang, so its
        signal affects only `unexcused`.
        """
        self._busy_at = now
        if leads:
            self._stalls = []

    def pause(self, seconds: float) -> None:
        """Discount a pause of this node, since commit positions may be waiting in its sockets."""
        self._stalls = [(since + seconds, partitions) for since, partitions in self._stalls]

    def stalled(self, now: float, units: float) -> int:
        """The partitions that have been stalled for at least `units` times `unit`."""
        return sum(partitions for since, partitions in self._stalls if now - since >= units * self.unit)

    def unexcused(self, now: float, units: float) -> int:
        """As `stalled`, but counted from the last busy signal: another leader would have waited for that node too."""
        return self.stalled(now, units) if now - self._busy_at >= units * self.unit else 0
