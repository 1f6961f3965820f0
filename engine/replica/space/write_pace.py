"""Spaces the writes to a nearly full disk, so that they match the rate at which compaction frees space.

Writers may use the headroom up no faster than exponentially. Their rate thus falls with it, and settles where
compaction keeps up, without a measurement of compaction. Sans-I/O. Thread safety: none.
"""

from typing import Final

__all__ = ["WritePace", "paced_rate"]

# Bytes per second for each table's worth of headroom. Compaction frees space a table at a time.
RATE_PER_TABLE: Final = 16 << 20
RATE_MIN: Final = RATE_PER_TABLE // 16
# A turn admits the writes of this much time.
TURN_SECONDS: Final = 0.002
# Unused time carries over for this long, since a writer wakes late.
CREDIT_SECONDS: Final = 0.02
# The debt of a very large write is dropped. The headroom that it took slows its successors.
DELAY_SECONDS_MAX: Final = 0.1


def paced_rate(spare_bytes: int, table_bytes: int) -> int:
    """The bytes of log per second that writers may add while the headroom is `spare_bytes`."""
    return max(RATE_PER_TABLE * spare_bytes // table_bytes, RATE_MIN)


class WritePace:
    """Gives local and replicated writers turns in the order in which they asked. Times are steady seconds.

    Both lists are indexed by whether the writer is replicated.

    Attributes:
        turn_ends: The log position up to which the writer's current turn lasts.
    """

    def __init__(self) -> None:
        self.turn_ends = [0, 0]
        self._due_at: list[float | None] = [None, None]  # of the writer's next turn; None: it has not asked
        self._charged: int | None = None  # the log before this position counts in `_free_at`
        self._free_at = 0.0

    def remaining(self, replicated: bool, now: float) -> float:
        """The seconds until a turn that was asked for begins; 0 if there is none."""
        return max((self._due_at[replicated] or 0.0) - now, 0.0)

    def ask(self, replicated: bool, now: float, log_end: int, rate: int) -> float:
        """Ask for a turn at `rate` bytes per second. Returns the seconds until it begins, or 0 and begins it."""
        if self._charged is not None:
            owed_seconds = (log_end - self._charged) / rate
            self._free_at = min(max(self._free_at, now - CREDIT_SECONDS) + owed_seconds, now + DELAY_SECONDS_MAX)
        self._charged = log_end
        if self._due_at[replicated] is None:
            self._due_at[replicated] = self._free_at
        if seconds := self.remaining(replicated, now):
            return seconds
        self._due_at[replicated] = None
        self.turn_ends[replicated] = log_end + int(rate * TURN_SECONDS)
        return 0.0

    def stop(self) -> None:
        """The disk has room: what is written from now on is not charged."""
        self._charged, self._due_at = None, [None, None]
