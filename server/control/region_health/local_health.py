"""Slows failure detection on a node that is short of CPU time: the local health multiplier of Lifeguard. Sans-I/O.

Such a node reads answers late. In a large cluster, the polls and repairs that follow its false alarms would sustain the
overload. See Dadgar, Phillips and Currey, *Lifeguard: Local Health Awareness for More Accurate Failure Detection*.
"""

from typing import Final

__all__ = ["LocalHealth"]

# The multiplier is the average delay of the node's timer, in this unit.
DELAY_SECONDS: Final = 0.05
MULTIPLIER_MAX: Final = 6.0
# One stall, however long, leaves the multiplier at 1.
SAMPLE_MAX: Final = 10.0
WEIGHT: Final = 1 / SAMPLE_MAX


class LocalHealth:
    """Measures this node's overload. `multiplier`, from 1, stretches the interval and the timeout of polls."""

    def __init__(self) -> None:
        self.multiplier = 1.0
        self._average = 0.0

    def note_delay(self, seconds: float) -> None:
        """A periodic timer has fired so many seconds late."""
        self._average += WEIGHT * (min(seconds / DELAY_SECONDS, SAMPLE_MAX) - self._average)
        self.multiplier = min(max(1.0, self._average), MULTIPLIER_MAX)
