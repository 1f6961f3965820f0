"""How much log a store retains: who reads it, its position index, and the part that members may still lack.

An entry of the index is a log position with the applied vector there. Streams start at an entry.
"""

import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from everwrite.crdt.clock import covers
from everwrite.errors import ReadOnlyError
from everwrite.fs.files import Files

__all__ = ["INDEX_ENTRIES_MAX", "LOG_KEEP_BYTES_MIN", "LogReaders", "stable_position", "thinned"]

# Without `log_keep_bytes`, a node retains this much even if no member lacks it: feeds and log archives read it.
LOG_KEEP_BYTES_MIN: Final = 1 << 30
# While neither does, it retains the size of its tables, but at least this, for repairs and new replicas.
NODE_UNREAD_BYTES_MIN: Final = 64 << 20
# What an embedded store retains by default, with and without known readers.
EMBEDDED_KEEP_BYTES: Final = 256 << 20
EMBEDDED_UNREAD_BYTES: Final = 4 << 20
# The log is cut by segments. Those of an embedded store grow with its data, from this size on.
EMBEDDED_SEGMENT_BYTES_MIN: Final = 8 << 20
# Every checkpoint holds the index, so its size must not depend on the log's.
INDEX_ENTRIES_MAX: Final = 1024

Entry = tuple[int, Mapping[int, int]]


class LogReaders:
    """Whether a peer, a change feed or a backup has ever read a store's log. Any thread may use it.

    The empty file `marker` says that none has. Without it, as in a store of an earlier release, there may be some.

    Attributes:
        adapts: Whether the retention depends on it, because `log_keep_bytes` is not set.
        segment_bytes_max: If not 0, the segments and flushes follow the size of the data too.
    """

    def __init__(self, files: Files, marker: str, *, adapts: bool, segment_bytes_max: int, is_new: bool) -> None:
        self._files, self._marker = files, marker
        self.adapts, self.segment_bytes_max = adapts, segment_bytes_max
        if is_new and adapts:
            with suppress(ReadOnlyError):
                files.replace_file(marker, b"")
        self._is_marked = files.exists(marker)
        self._lock = threading.Lock()

    @property
    def is_unread(self) -> bool:
        """Whether the store may keep a short log."""
        return self.adapts and self._is_marked

    def note(self) -> None:
        """Retain the log for a reader from now on, also after a restart. Raises StorageError."""
        with self._lock:
            if self._is_marked:
                self._files.remove(self._marker)
                self._is_marked = False
                self._files.sync_folder(Path(self._marker).parent)


def thinned(index: Sequence[Entry]) -> list[Entry]:
    """Return about three quarters of `INDEX_ENTRIES_MAX` entries at most: the newest, and others evenly spaced.

    The first entry stays, so the log reaches back as far as before.
    """
    recent = INDEX_ENTRIES_MAX // 4
    older, kept = index[1:-recent], [index[0]]
    spacing = (index[-recent][0] - index[0][0]) // (INDEX_ENTRIES_MAX // 2) + 1
    for entry in older:
        if entry[0] - kept[-1][0] >= spacing:
            kept.append(entry)
    return [*kept, *index[-recent:]]


def stable_position(index: Sequence[Entry], horizon: Mapping[int, int]) -> int | None:
    """Return the last position before which every member has the log; None if the log was cut past some member."""
    found = None
    for position, applied in index:
        if not covers(horizon, applied):
            break
        found = position
    return found
