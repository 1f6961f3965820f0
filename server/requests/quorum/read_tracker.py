"""The read tracker: a replica's record of the writes that recent GLOBAL_QUORUM reads may have returned. Sans-I/O.

A write that a newer one has overtaken may be retried with a new timestamp, but only if no read has returned the first
attempt and none ever will; global_quorum.py has the argument. The tracker answers both questions. It reports a write as
*unseen* if no read has returned it here, and afterwards *denies* any read that tries to return it.

The record is in memory and covers a limited time. Each question states how far back it has to reach, as a duration on
the asker's clock, so nodes need share neither clocks nor settings. A monotonic clock can stop while its machine is
suspended, so the tracker also keeps the newest timestamp that it has dropped. Beyond either limit it gives the safe
answer: the write was seen, and the read is denied.
"""

import math
from dataclasses import dataclass, field
from typing import Final

__all__ = ["ENTRIES_MAX", "TRACKED_SECONDS", "ReadTracker"]

ENTRIES_MAX: Final = 100_000
# Longer than an operation normally takes.
TRACKED_SECONDS: Final = 10.0


@dataclass(slots=True)
class _Period:
    """The records of one period, by (hash of the key, origin of the write)."""

    # The newest timestamp that a read may have returned.
    shown: dict[tuple[int, int], int] = field(default_factory=dict)
    # The denied range, exclusive at both ends: from a timestamp of the origin to the (timestamp, origin) of a newer
    # write.
    unseen: dict[tuple[int, int], tuple[int, tuple[int, int]]] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.shown) + len(self.unseen)

    def newest(self) -> int:
        """The newest timestamp in these records; 0 if there are none."""
        return max(max(self.shown.values(), default=0), max((upto[0] for _, upto in self.unseen.values()), default=0))


class ReadTracker:
    """Tracks reads for at least `seconds`, unless more than `ENTRIES_MAX` records arrive in that time.

    In all methods, `now` is a monotonic time in seconds, and `back` is how many seconds the answer must reach back.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        # The records have no gap since this time: the first use after the start, or after `forget`.
        self._complete_since = math.inf
        # The newest timestamp in the dropped records. Nothing is certain about writes up to it.
        self._forgotten = 0
        # The current period, which began at `_rotated_at`, and the previous one. Together they span at least `seconds`.
        self._recent, self._older = _Period(), _Period()
        self._rotated_at = -math.inf

    def __len__(self) -> int:
        return len(self._recent) + len(self._older)

    def forget(self) -> None:
        """Drop all records. Called when this replica may take over keys whose reads other replicas have served."""
        self._complete_since = math.inf
        self._forgotten = max(self._forgotten, self._recent.newest(), self._older.newest())
        self._recent, self._older = _Period(), _Period()

    def note(self, key: bytes, timestamp: int, origin: int, now: float) -> None:
        """Record that reads may return this write of a key from now on."""
        self._rotate(now)
        # Keys with the same hash share a record, which errs on the safe side.
        name = hash(key), origin
        self._recent.shown[name] = max(timestamp, self._recent.shown.get(name, 0))

    def is_unseen(self, key: bytes, origin: int, since: int, back: float, now: float) -> bool:
        """Whether no read here has returned a write of `origin` to the key with a timestamp above `since`.

        The origin took the timestamp `since` less than `back` seconds ago.
        """
        name = hash(key), origin
        return (
            self._covers(back, now)
            and since >= self._forgotten
            and all(kept.shown.get(name, 0) <= since for kept in (self._recent, self._older))
        )

    def deny(self, key: bytes, origin: int, since: int, newest: tuple[int, int], now: float) -> None:
        """Forbid reads to return the writes of `origin` to a key after `since`, which were reported as unseen.

        The denial ends at `newest`, the (timestamp, origin) of the overtaking write: a later write is a new attempt.
        """
        self._rotate(now)
        name = hash(key), origin
        before = self._recent.unseen.get(name, (since, newest))
        self._recent.unseen[name] = min(since, before[0]), max(newest, before[1])

    def is_denied(self, key: bytes, write: tuple[int, int], newest: tuple[int, int], back: float, now: float) -> bool:
        """Whether a read that began less than `back` seconds ago must not return `write`, a (timestamp, origin).

        `newest` is the replica's newest write of the key. Unless that is newer, `write` was never reported as unseen.
        """
        if newest <= write:
            return False
        if write[0] <= self._forgotten or not self._covers(back, now):
            return True
        denials = (kept.unseen.get((hash(key), write[1])) for kept in (self._recent, self._older))
        return any(denial is not None and denial[0] < write[0] and write < denial[1] for denial in denials)

    def _rotate(self, now: float) -> None:
        """Begin a new period if one is due, or drop everything if the current one is full."""
        if now - self._rotated_at >= self._seconds:
            self._forgotten = max(self._forgotten, self._older.newest())
            self._recent, self._older, self._rotated_at = _Period(), self._recent, now
        elif len(self._recent) >= ENTRIES_MAX:
            self.forget()
        self._complete_since = min(self._complete_since, now)

    def _covers(self, back: float, now: float) -> bool:
        """Whether the records are complete for the last `back` seconds."""
        self._complete_since = min(self._complete_since, now)
        return back <= min(self._seconds, now - self._complete_since)
