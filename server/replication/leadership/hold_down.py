"""The hold-down timer, which keeps a node from a role for a while after it has failed in it."""

import math
from typing import Final

from everwrite.util.backoff import Backoff

__all__ = ["HoldDown"]

HOLD: Final = Backoff(30.0, 3600.0)


class HoldDown:
    """An exponential back-off.

    Its length doubles with each relapse, so a role settles even if holding it is what causes the fault.
    """

    def __init__(self) -> None:
        self.until = -math.inf  # the end of the current or last hold-down
        self._relapses = 0  # reset after `HOLD.longest` without a fault

    def holds(self, now: float) -> bool:
        """Whether the node should avoid the role."""
        return now < self.until

    def extend(self, now: float) -> bool:
        """Restart the timer, because the fault is present. Returns whether a new hold-down begins."""
        if begins := not self.holds(now):
            relapse = now - self.until < HOLD.longest
            self._relapses = self._relapses + 1 if relapse else 0
        self.until = now + HOLD.delay(self._relapses)
        return begins
