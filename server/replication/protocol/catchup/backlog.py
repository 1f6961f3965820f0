"""What a peer lacks of this store's own updates while it gets them from others, so that no stream's position tells."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from everwrite.api.database import Database

__all__ = ["Backlog"]

MARK_INTERVAL: Final = 0.25
MARKS_MAX: Final = 1000


class _Mark(NamedTuple):
    """At a time the store's newest own update had this timestamp, and it had made so many since its start."""

    timestamp: int
    changes: int
    at: float


class Backlog:
    """See the module. Exact when the peer lacks nothing, else to what is written in MARK_INTERVAL seconds."""

    def __init__(self, store: Database) -> None:
        self._store = store
        self._marks: list[_Mark] = []
        self._reached = _Mark(0, 0, 0.0)  # the last mark that the peer has acknowledged

    def begin(self, since: float, changes: int) -> None:
        """The peer lacks so many changes, the oldest of which waits since then."""
        made = self._made()
        self._reached = _Mark(0, made - changes, since)
        self._marks = [_Mark(self._store.last_timestamp, made, since)]

    def note(self, now: float) -> None:
        """The log has grown."""
        if self._marks and now - self._marks[-1].at < MARK_INTERVAL:
            return
        if (newest := self._store.last_timestamp) == (self._marks[-1] if self._marks else self._reached).timestamp:
            return  # by other stores' updates
        self._marks.append(_Mark(newest, self._made(), now))
        if len(self._marks) > MARKS_MAX:
            del self._marks[1::2]

    def changes(self, acked: Mapping[int, int]) -> int:
        """How many changes a peer lacks that has acknowledged this vector."""
        return max(1, self._made() - self._reached.changes) if self._lacks(acked) else 0

    def since(self, acked: Mapping[int, int]) -> float | None:
        """Since when the oldest of them waits; None when there is none."""
        if not self._lacks(acked):
            return None
        return self._marks[0].at if self._marks else self._reached.at

    def _made(self) -> int:
        return self._store.statistics().get("local_changes", 0)

    def _lacks(self, acked: Mapping[int, int]) -> bool:
        held = acked.get(self._store.origin, 0)
        newest = self._store.last_timestamp
        if held >= newest:
            if self._reached.timestamp != newest:
                self._reached = _Mark(newest, self._made(), 0.0)
            self._marks.clear()
        while self._marks and self._marks[0].timestamp <= held:
            self._reached = self._marks.pop(0)
        return held < newest
