"""Slows this node's writers down to the rate of indexing, since a query waits for all earlier writes. Sans-I/O."""

from __future__ import annotations

from typing import Final

__all__ = ["Backpressure"]

# How long a query may have to wait for the queued keys before writes are limited.
LAG_SECONDS_MAX: Final = 0.1
# The bounds of the limit: about one write, and a whole tick.
WRITE_SECONDS_MIN: Final = 1e-6
WRITE_SECONDS_MAX: Final = 0.002
# While the index lags, writers may add this many keys for each one that is indexed.
INFLOW_RATIO: Final = 0.75


class Backpressure:
    """`write_seconds` is the limit for `Frontend.limit_writes`; 0 while there is none.

    It follows the growth of the queue, not its length, so a queue that writers have not caused does not stop them.
    """

    def __init__(self) -> None:
        self.write_seconds = 0.0
        self._queued = 0

    def update(self, queued: int, indexed: int, seconds: float) -> None:
        """Note a slice that has `indexed` keys in `seconds`, and left `queued` keys that queries wait for."""
        added, self._queued = queued - self._queued + indexed, queued
        factor = 2.0
        if indexed and queued * seconds / indexed > LAG_SECONDS_MAX:
            factor = min(factor, INFLOW_RATIO * indexed / max(added, 1))
        limit = (self.write_seconds or WRITE_SECONDS_MAX) * factor
        self.write_seconds = max(limit, WRITE_SECONDS_MIN) if queued and limit < WRITE_SECONDS_MAX else 0.0
