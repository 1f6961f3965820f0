"""The replication lag of peers that are disconnected or get the log from others, so that no stream tells it."""

from bisect import bisect_right
from collections.abc import Mapping
from contextlib import suppress
from operator import attrgetter
from typing import Final, NamedTuple

from everwrite.api.database import Database
from everwrite.crdt.stability import decode_report, report_name
from everwrite.errors import EverwriteError

__all__ = ["Backlog", "Lag"]

MARK_INTERVAL: Final = 0.25
# Thinning keeps about 200 marks for each doubling of their age, and overstates a lag by at most this fraction.
ERROR_MAX: Final = 0.005
THIN_EVERY_MARKS: Final = 256


class Lag(NamedTuple):
    """How many changes a peer lacks, and when the oldest was made; None if there is none."""

    changes: int
    since: float | None


class _Mark(NamedTuple):
    """The first write after `timestamp` was made `at` this time, behind so many `changes` since the start."""

    timestamp: int
    changes: int
    at: float


class Backlog:
    """Remembers when this node wrote, to within MARK_INTERVAL seconds."""

    def __init__(self, store: Database) -> None:
        self._store = store
        self._marks: list[_Mark] = []  # ascending in every field; the first has the timestamp 0
        self._timestamp = 0  # of the newest write
        self._changes = 0  # the store's, as of the last `note` or `skip`
        self._added = 0  # marks, including those that were thinned out

    def note(self, now: float) -> None:
        """The node may have written."""
        if (changes := self._store.local_changes) == self._changes:
            return
        if not self._marks or now - self._marks[-1].at >= MARK_INTERVAL:
            self._marks.append(_Mark(self._timestamp, self._changes, now))
            self._added += 1
            if self._added % THIN_EVERY_MARKS == 0:
                self._thin(now)
        self._timestamp, self._changes = self._store.last_timestamp, changes

    def skip(self) -> None:
        """The node has written a report. No report of a peer follows that, so it would count as lag for ever."""
        self._changes = self._store.local_changes

    def lag(self, acked: Mapping[int, int], origin: int | None = None) -> Lag:
        """The lag of a peer that has acknowledged a vector.

        With the peer's `origin`, its newest report counts too, which other nodes may have passed on.
        """
        held = acked.get(self._store.origin, 0)
        if origin is not None and held < self._timestamp:
            with suppress(EverwriteError):  # a damaged store still shows its status
                reported = decode_report(self._store.system_get(report_name(origin >> 16)) or b"") or {}
                held = max(held, reported.get(self._store.origin, 0))
        if held >= self._timestamp:
            return Lag(0, None)
        mark = self._marks[bisect_right(self._marks, held, key=attrgetter("timestamp")) - 1]
        return Lag(self._store.local_changes - mark.changes, mark.at)

    def _thin(self, now: float) -> None:
        kept = self._marks[:1]
        for mark in self._marks[1:]:
            if mark.at - kept[-1].at > (now - mark.at) * ERROR_MAX:
                kept.append(mark)
        self._marks = kept
