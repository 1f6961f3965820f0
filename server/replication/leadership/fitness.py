"""The ranking of a region's nodes for its roles: leaders, gateways, and the turns in a home's election."""

import enum
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

__all__ = ["Fault", "Fitness", "LogLag"]

LAG_SECONDS: Final = 1.5


class Fault(enum.IntFlag):
    """Why a node is less fit, from the mildest cause to the worst. Of two nodes, the lower value is the fitter.

    The values are sent to peers.
    """

    RESTARTED = 1 << 0  # its old lease may still last
    INDEXES = 1 << 2  # it is building search indexes
    BAD_DISK = 1 << 4  # slow, or with a damaged table
    NO_NEIGHBOUR = 1 << 6  # it has lost a link that a neighbour still has: to a node of its region,
    NO_WITNESS = 1 << 8  # to the witness,
    NO_REGION = 1 << 10  # or to all nodes of another region
    DISK_FULL = 1 << 12
    DECLINES = 1 << 14  # a node of the previous release, which gives no cause
    CANNOT_COMMIT = 1 << 16  # it has failed to commit as a leader, or its clock is wrong
    CANNOT_STORE = 1 << 18
    BEHIND = 1 << 20  # its log would keep a takeover waiting, or has late writes
    STOPPING = 1 << 22

    def when(self, condition: object) -> int:
        """This fault if the condition holds, else 0."""
        return self.value if condition else 0


@dataclass(eq=False)
class Fitness:
    """The faults of this node and of its neighbours. `Leases` keeps `own` current, and `LinkMonitor` `neighbours`."""

    # Each subsystem adds a check of its own, and has the leases reviewed when the result changes.
    checks: list[Callable[[], int]] = field(default_factory=list)
    own: int = 0
    neighbours: Mapping[str, int] = field(default_factory=dict)
    # Called with the time after `own` has changed.
    on_change: Callable[[float], object] = float

    def of(self, node: str) -> int:
        """The faults that a node of the region has reported, which may be this one."""
        return self.neighbours.get(node, 0)

    def update(self, now: float, faults: int) -> None:
        """Set `own` to these faults and those that the checks find."""
        for check in self.checks:
            faults |= check()
        if faults != self.own:
            self.own = faults
            self.on_change(now)


class LogLag:
    """Whether a follower takes longer than `LAG_SECONDS` to get what its leaders have committed, as in a resync."""

    def __init__(self) -> None:
        self.is_behind = False
        self._target: Mapping[int, int] = {}  # the commit positions at `_target_at`
        self._target_at = -math.inf

    def update(self, now: float, commits: Mapping[int, int], applied: Mapping[int, int]) -> None:
        """Compare the applied vector with the commit positions of the connected nodes."""

        def has(positions: Mapping[int, int]) -> bool:
            return all(applied.get(origin, 0) >= min(at, commits.get(origin, 0)) for origin, at in positions.items())

        is_late = now > self._target_at + LAG_SECONDS
        if has(self._target):
            self.is_behind &= is_late and not has(commits)
            self._target, self._target_at = commits, now
        else:
            self.is_behind |= is_late
