"""Slows this node's writers down to the rate of indexing, since a query waits for all earlier writes. Sans-I/O."""

from typing import Final

__all__ = ["LAG_SECONDS_MAX", "Backpressure"]

# How long a query may have to wait for the queued keys before writes, or other regions' batches, are limited.
LAG_SECONDS_MAX: Final = 0.1
# The bounds of the limit: about one write, and a whole tick.
WRITE_SECONDS_MIN: Final = 1e-6
WRITE_SECONDS_MAX: Final = 0.002
# While the index lags, writers may add this many keys for each one that is indexed.
INFLOW_RATIO: Final = 0.75


class Backpressure:
    """Computes `write_seconds`, the limit for `Frontend.limit_writes`; 0 while there is none.

    It follows what this node's writers add, so a queue from replication or from earlier writes does not slow them.
    """

    def __init__(self) -> None:
        self.write_seconds = 0.0
        # The total of written keys when a slice last finished a key, and the time of the slices since.
        self._written = self._seconds = 0.0

    def update(self, queued: int, written: float, indexed: int, seconds: float) -> None:
        """Note a slice that has `indexed` keys in `seconds`, and left `queued` keys that queries wait for.

        `written` is the running total of the keys that this node's writers have queued.
        """
        self._seconds += seconds
        if queued and not indexed:
            return  # a large document takes several slices, and its rate is not known yet
        added, factor = written - self._written, 2.0
        if queued and added and queued * self._seconds / indexed > LAG_SECONDS_MAX:
            factor = min(factor, INFLOW_RATIO * indexed / added)
        self._written, self._seconds = written, 0.0
        limit = (self.write_seconds or WRITE_SECONDS_MAX) * factor
        self.write_seconds = max(limit, WRITE_SECONDS_MIN) if queued and limit < WRITE_SECONDS_MAX else 0.0
