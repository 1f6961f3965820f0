"""The file `resyncs`, from which a node continues the resyncs that it was sending before a restart.

Invariant: the file never has a mark that a cursor has given up. After a rewind, batch numbers stand for other keys.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.errors import FormatError, StorageError
from everwrite.replica.resync_cursor import ResyncCursor
from everwrite.server.common.placement.file import RingFile

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["SUSPENDED_SECONDS_MAX", "SavedResyncs"]

# A suspended transfer holds up garbage collection. The receiver keeps its side for twice as long.
SUSPENDED_SECONDS_MAX: Final = 300.0


class SavedResyncs:
    """The cursors of a store's resyncs, by peer. Without a store, nothing is saved.

    Attributes:
        waiting: The cursors from before the restart whose peers have yet to connect.
    """

    def __init__(self, store: Database | None) -> None:
        self._file = None if store is None else RingFile(Path(store.path), "resyncs", store.files, mirrored=False)
        self._saved: dict[str, bytes] = {}
        self._expires_at = math.inf
        self._is_stale = False
        self.waiting: dict[str, ResyncCursor] = {}
        self._dropped: list[Callable[[bytes], bool]] = []
        try:
            # A crash during a save leaves this copy, which no erasure would find.
            if store is not None and store.files.exists(leftover := Path(store.path, "resyncs.tmp")):
                store.files.remove(leftover)
            if self._file is not None and (data := self._file.load()):
                self._saved = msgspec.msgpack.decode(data, type=dict[str, bytes])
                self.waiting = {peer: ResyncCursor.decode(each) for peer, each in self._saved.items()}
        except (StorageError, FormatError, msgspec.DecodeError, ValueError):
            # The resyncs only start again.
            self._saved, self._is_stale = {}, True

    def save(self, peer: str, cursor: ResyncCursor) -> bool:
        """Record a cursor durably. Returns False if the file may still have an older one."""
        self._saved[peer] = cursor.encode(self._is_dropped)
        return self._write()

    def forget(self, chosen: Callable[[bytes], bool]) -> None:
        """Keep the names of the `chosen` keys, which the store has erased or purged, out of the file."""
        self._dropped.append(chosen)  # running cursors still have them
        self._saved = {peer: ResyncCursor.decode(each).encode(chosen) for peer, each in self._saved.items()}
        self._write()

    def _is_dropped(self, key: bytes) -> bool:
        return any(chosen(key) for chosen in self._dropped)

    def retain(self, now: float, running: Collection[str]) -> None:
        """Drop the cursors that are neither `running` nor `waiting`."""
        self._expires_at = min(self._expires_at, now + SUSPENDED_SECONDS_MAX)
        if self._expires_at <= now:
            self.waiting.clear()
        if not running and not self.waiting:
            self._dropped.clear()
        kept = {peer: each for peer, each in self._saved.items() if peer in running or peer in self.waiting}
        if self._is_stale or len(kept) < len(self._saved):
            self._saved = kept
            self._write()

    def _write(self) -> bool:
        self._is_stale = False
        if self._file is None:
            return True
        if self._saved:
            with suppress(StorageError):
                self._file.save(msgspec.msgpack.encode(self._saved))
                return True
        try:
            self._file.remove()
        except StorageError:
            self._is_stale = True
        return not self._is_stale
