"""Does a peer's silence mean that it has failed? The phi accrual failure detector; no I/O, no clock.

Hayashibara, Defago, Yared and Katayama, *The phi accrual failure detector*, SRDS 2004: instead of yes or no, a number
says how unlikely the silence is, given how heartbeats have come so far. Phi = 8 means that it is a false alarm once in
10**8 times, if the intervals are normally distributed.
"""

cimport cython

import math
from collections import deque
from statistics import NormalDist

__all__ = ["SILENT_SECONDS", "WINDOW", "FailureDetector"]

SILENT_SECONDS = 1.8  # without a message for this long, a node counts as silent
WINDOW = 100
PHI_MAX = 400.0  # where the probability is too small for a float


@cython.final
cdef class FailureDetector:
    """Watches one connection. Times are seconds of the caller's clock.

    Until heartbeats have come, they are expected every `interval`. `deviation_min` is the least standard
    deviation assumed, since what comes like clockwork in a quiet moment doesn't in a busy one. That expectation
    weighs as much as `assumed` heartbeats: with few, one that is late soon after the start would count as the rule.
    """

    def __init__(self, double now, double interval, *, double threshold, double deviation_min, assumed=1):
        self._last = now
        self._traffic_at = now
        self._held_up = False
        self._intervals = deque((interval,) * assumed, WINDOW)
        self._sum, self._squares = interval * len(self._intervals), interval * interval * len(self._intervals)
        self._deviation_min = deviation_min
        # So many standard deviations beyond the mean phi is at the threshold.
        self._deviations = -NormalDist().inv_cdf(math.pow(10.0, -threshold))
        self._mean, self._deviation = interval, deviation_min
        self._suspected_at = self._threshold_at()

    def heard(self, double now):
        """A heartbeat has come."""
        if not self._held_up:
            interval, oldest = now - self._last, self._intervals[0] if len(self._intervals) == WINDOW else 0.0
            self._intervals.append(interval)
            self._sum += interval - oldest
            self._squares += interval * interval - oldest * oldest
        self._last, self._held_up = now, False
        count = len(self._intervals)
        self._mean = self._sum / count
        variance = max(0.0, self._squares / count - self._mean * self._mean)
        self._deviation = max(self._deviation_min, math.sqrt(variance))
        self._suspected_at = self._threshold_at()

    cpdef void held_up(self, double now) noexcept:
        """The peer lives, but its heartbeat has to wait: the silence begins anew, and this interval tells nothing."""
        self._last, self._held_up = now, True
        self._suspected_at = self._threshold_at()

    cpdef void traffic(self, double now) noexcept:
        """Another message has come: the silence begins anew, and a heartbeat that is overdue was queued behind it."""
        self._traffic_at = now
        self._held_up |= now >= self._last + self._mean + self._deviations * self._deviation
        self._suspected_at = self._threshold_at()

    def excuse(self, double now, double seconds):
        """Let so much of the silence not count: nobody listened."""
        self._last = min(now, self._last + seconds)
        self._traffic_at = min(now, self._traffic_at + seconds)
        self._suspected_at = self._threshold_at()

    def phi(self, double now):
        """How sure it is that the peer has failed: -log10 of the probability that its heartbeat is still to come."""
        deviations = (now - max(self._last, self._traffic_at) - self._mean) / self._deviation
        probability = math.erfc(deviations / math.sqrt(2.0)) / 2.0
        return -math.log10(probability) if probability > 0.0 else PHI_MAX

    def suspected_at(self):
        """When phi reaches the threshold, if nothing is heard before."""
        return self._suspected_at

    cdef double _threshold_at(self) noexcept:
        return max(self._last, self._traffic_at) + self._mean + self._deviations * self._deviation
