"""How much background work on the event loop yields to requests, by the 99th percentile of their latency. Sans-I/O.

Every node of a region has to apply another region's backlog. So heartbeats carry the slowdown of the region's busiest
node to the sender, which yields to those requests as to its own. Batches also wait for the search indexes.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from typing import Final

__all__ = ["SLOWDOWN_MAX", "STEP_INTERVAL", "BackgroundPace", "Throttle"]

# From the beginning of one step to the next. Most take less than half a millisecond.
STEP_INTERVAL: Final = 0.002
P99_SECONDS: Final = 0.01
WINDOW_SECONDS: Final = 0.25
# A repair has to end also on a node that is always busy.
SLOWDOWN_MAX: Final = 8
# Shorter than a portion takes, so that portions follow each other as fast as the event loop turns.
SLOWDOWN_IDLE: Final = 1 / 32
# A backlog holds disk space or raises the RPO, so it yields less than a repair.
BACKLOG_SLOWDOWN_MAX: Final = 4
# A follower has no requests, but quorums wait for it. It counts as busy for this long after a write.
WRITING_SECONDS: Final = 0.1
# The credit of a `Throttle` is spread over this many steps.
CREDIT_STEPS: Final = 8
# A neighbour's slowdown counts for this long after its heartbeat.
NEIGHBOUR_SECONDS: Final = 1.0
# The slowdown that a leader announces while its indexes lag behind other regions' changes.
SLOWDOWN_INDEXING: Final = 255
# With each heartbeat, a sender speeds up by at most this factor: it learns late that it has gone too fast.
SPEEDUP_MAX: Final = 1.3


class BackgroundPace:
    """Doubles the pauses after each window in which requests were slow, and halves them after any other.

    After a window without requests there are almost none. `latency` gives the histograms of `Frontend.latency`.
    `crowded` tells whether requests wait for admission: those over HTTP are in no histogram.
    """

    def __init__(
        self,
        latency: Callable[[], tuple[Sequence[float], Mapping[str, Sequence[int]]]] = lambda: ((), {}),
        crowded: Callable[[], bool] = lambda: False,
    ) -> None:
        self._latency = latency
        self._crowded = crowded
        self._slowdown = 1.0
        self._began = self._reserved_until = -math.inf
        self._all = self._slow = 0
        self._neighbours: dict[str, tuple[int, float]] = {}  # each one's slowdown, and until when it counts
        self._lags = self._leads = self._leader_lags = False

    def slowdown(self, now: float) -> float:
        """How many times as long as usual to pause; `now` in seconds."""
        if now - self._began >= WINDOW_SECONDS:
            bounds, families = self._latency()
            counts = [families.get(name, ()) for name in ("read", "write")]
            first_slow = bisect_right(bounds, P99_SECONDS)
            total, slow = sum(map(sum, counts)), sum(sum(each[first_slow:]) for each in counts)
            if 100 * (slow - self._slow) > total - self._all or self._crowded():
                self._slowdown = min(SLOWDOWN_MAX, 2 * max(1, self._slowdown))
            elif total == self._all:
                self._slowdown = SLOWDOWN_IDLE
            else:
                self._slowdown = max(1, self._slowdown / 2)
            self._began, self._all, self._slow = now, total, slow
        return self._slowdown

    def note_neighbour(self, now: float, node: str, slowdown: int) -> None:
        """Take the `announced` slowdown of another node of this region."""
        self._neighbours[node] = slowdown, now + NEIGHBOUR_SECONDS

    def note_indexing(self, *, lags: bool, leads: bool) -> None:
        """Take whether this node's indexes lag behind other regions' changes, and whether queries run here."""
        self._lags, self._leads = lags, leads

    def awaits_indexes(self) -> bool:
        """Whether other regions' batches have to wait for the indexes of this node or of a leader."""
        return self._lags or self._leader_lags

    def announced(self, now: float, *, of_region: bool) -> int:
        """The slowdown for a heartbeat, of this node or of the busiest one of its region; 0: there are no requests."""
        others = [slowdown for slowdown, until in self._neighbours.values() if now < until]
        self._leader_lags = SLOWDOWN_INDEXING in others
        own = SLOWDOWN_INDEXING if self._lags and self._leads else int(self.slowdown(now))
        return max([own, *others]) if of_region else own

    def reserve(self, now: float, steps: float) -> float:
        """Charge for steps of a backlog, and return when it may go on. Backlogs take turns."""
        slowdown = min(max(self.slowdown(now), 1), BACKLOG_SLOWDOWN_MAX)
        self._reserved_until = max(now, self._reserved_until) + steps * STEP_INTERVAL * slowdown
        return self._reserved_until


class Throttle:
    """Divides a backlog into steps of `step_min` to `step_max` units, with pauses while the node is busy.

    `inflow` counts the units that writes have added so far; it may restart. Each earns `lead` units of credit, which
    are worked off without a pause, so the backlog shrinks at any write rate.
    """

    def __init__(
        self, pace: BackgroundPace, inflow: Callable[[], int], step_min: int, step_max: int, lead: int
    ) -> None:
        self._pace, self._inflow = pace, inflow
        self._step_min, self._step_max, self._lead = step_min, step_max, lead
        self._counted, self._credit = inflow(), 0
        self._written_at = -math.inf
        self._receiver_slowdown = 0.0

    def note_receiver(self, slowdown: int) -> None:
        """Take the slowdown that the region which receives the backlog has announced."""
        eased = self._receiver_slowdown / SPEEDUP_MAX if slowdown else 0.0
        self._receiver_slowdown = max(min(slowdown, BACKLOG_SLOWDOWN_MAX), eased)

    def begin_step(self, now: float) -> int:
        """The size of the step that begins."""
        if (added := self._inflow() - self._counted) > 0:
            self._credit = min(self._credit + self._lead * added, CREDIT_STEPS * self._step_max)
            self._written_at = now
        if self._is_idle(now) and not self._receiver_slowdown:
            return self._step_max
        return min(self._step_min + self._credit // CREDIT_STEPS, self._step_max)

    def end_step(self, now: float, done: int) -> float:
        """Charge for the units that the step has done, and return when the next one may begin."""
        self._counted = self._inflow()  # the step's own writes earn nothing
        done = min(done, self._step_max)
        unpaid, self._credit = done - self._credit, max(self._credit - done, 0)
        if (steps := unpaid / self._step_min) <= 0:
            return now
        own = now if self._is_idle(now) else self._pace.reserve(now, steps)
        return max(own, now + steps * STEP_INTERVAL * self._receiver_slowdown)

    def _is_idle(self, now: float) -> bool:
        return self._pace.slowdown(now) < 1 and now - self._written_at > WRITING_SECONDS
