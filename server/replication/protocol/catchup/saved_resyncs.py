"""The file `resyncs`, from which a node continues the resyncs that it was sending before a restart.

The file is written through `Save` effects, off the event loop. Sans-I/O, apart from loading it.

Invariant: the file has no mark that a cursor has given up when that cursor's next batch is sent. After a rewind, batch
numbers stand for other keys.
"""

import math
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.errors import FormatError, StorageError
from everwrite.replica.sending.resync_cursor import ResyncCursor
from everwrite.server.common.placement.file import RingFile
from everwrite.server.replication.protocol.effects import Effect, Save

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["SUSPENDED_SECONDS_MAX", "SavedResyncs"]

# A suspended transfer holds up garbage collection. The receiver keeps its side for twice as long.
SUSPENDED_SECONDS_MAX: Final = 300.0


class _ResyncsFile(RingFile):
    """Without data, or if the data cannot be saved, the file is removed: its resyncs then only start again."""

    def save(self, data: bytes, version: int = 1) -> None:
        if data:
            with suppress(StorageError):
                super().save(data, version)
                return
        self.remove()


class SavedResyncs:
    """The cursors of a store's resyncs, by peer. Without a store, nothing is saved.

    Attributes:
        waiting: The cursors from before the restart whose peers have yet to connect.
        changes: The number of changes so far.
        written: The number of changes for which a `Save` has ended.
        is_stale: The last `Save` has failed, so the file may still have older cursors.
    """

    def __init__(self, store: Database | None, emit: Callable[[Effect], None]) -> None:
        self.file = None if store is None else _ResyncsFile(Path(store.path), "resyncs", store.files, mirrored=False)
        self._emit = emit
        self.changes = self.written = 0
        self._writing = 0  # the changes in the last `Save`; above `written` while that is under way
        self._saved: dict[str, bytes] = {}
        self._expires_at = math.inf
        self.is_stale = False
        self.waiting: dict[str, ResyncCursor] = {}
        self._dropped: list[Callable[[bytes], bool]] = []
        try:
            # A crash during a save leaves this copy, which no erasure would find.
            if store is not None and store.files.exists(leftover := Path(store.path, "resyncs.tmp")):
                store.files.remove(leftover)
            if self.file is not None and (data := self.file.load()):
                self._saved = msgspec.msgpack.decode(data, type=dict[str, bytes])
                self.waiting = {peer: ResyncCursor.decode(each) for peer, each in self._saved.items()}
        except StorageError, FormatError, msgspec.DecodeError, ValueError:
            # The resyncs only start again.
            self._saved, self.is_stale = {}, True

    def save(self, peer: str, cursor: ResyncCursor) -> None:
        """Record a cursor. It is durable once `written` has reached the present `changes`, unless `is_stale`."""
        self._saved[peer] = cursor.encode(self._is_dropped)
        self._write()

    def saved(self, *, failed: bool) -> None:
        """The `Save` has ended. After a failure, `retain` tries again."""
        self.written, self.is_stale = self._writing, failed
        self._begin_save()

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
        if (self.is_stale and self.written == self.changes) or len(kept) < len(self._saved):
            self._saved = kept
            self._write()

    def _write(self) -> None:
        if self.file is not None:
            self.changes += 1
            self._begin_save()

    def _begin_save(self) -> None:
        if self.file is not None and self._writing == self.written < self.changes:
            self._writing = self.changes
            self._emit(Save(self.file, msgspec.msgpack.encode(self._saved) if self._saved else b""))
