"""Decides when an index gets a checkpoint, and writes it. Checkpoints give way to the store and to erasures."""

import logging
import time
from contextlib import closing
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.errors import StorageError
from everwrite.server.search.indexing.checkpoints import Checkpoints
from everwrite.server.search.serving.scheduler import SLICE_SECONDS

if TYPE_CHECKING:
    from everwrite.replica.space.disk_budget import DiskBudget
    from everwrite.server.search.indexing.indexes import Entry, Indexes
    from everwrite.server.search.steps import Records

__all__ = ["Checkpointer"]

logger = logging.getLogger("everwrite.search")

# A checkpoint is due after so many documents were indexed or moved into a graph, and this part of all.
UNSAVED_MIN: Final = 1000
UNSAVED_PART: Final = 1 / 10
# An index whose work has ended gets a checkpoint for this part.
UNSAVED_PART_AT_REST: Final = 1 / 100
# The pause after a checkpoint, as a multiple of the time that it took. It bounds the cost under constant writes.
PAUSE_FACTOR: Final = 10
RETRY_SECONDS: Final = 60.0
# The documents of queued keys are left out, which takes one step.
QUEUED_MAX: Final = 8192


class Checkpointer:
    """Call `review` regularly."""

    def __init__(self, files: Checkpoints, disk: DiskBudget) -> None:
        self._files, self._disk = files, disk
        self._lock, self._writing = trio.Lock(), trio.CancelScope()
        self._kept: set[str] | None = None
        self._were_deleted = False
        self._not_before = 0.0

    async def forget(self) -> None:
        """Delete all checkpoints. Later ones have no key that the store has dropped by now. Raises `StorageError`."""
        self._writing.cancel()
        async with self._lock:
            try:
                await self._keep_only(set())
            except OSError as error:
                raise StorageError(f"the checkpoints of search indexes cannot be deleted: {error}") from error

    async def review(self, indexes: Indexes | None) -> None:
        """Delete the checkpoints that are obsolete or take space that the store needs, and write one that is due."""
        if indexes is not None and indexes.outdated:
            return  # their checkpoints would pass for obsolete
        async with self._lock:
            try:
                entries = [] if indexes is None else [*indexes.entries.values(), *indexes.dropped.values()]
                names = (
                    {each.checkpoint for each in entries if each.indexer is not None} if self._has_room(0) else set()
                )
                if names != self._kept:
                    await self._keep_only(names)
                if self._were_deleted:
                    self._were_deleted = False
                    for each in entries:
                        each.saved_work = None
                if indexes is not None and trio.current_time() >= self._not_before:
                    with trio.CancelScope() as self._writing:
                        await self._write_one(indexes)
            except OSError as error:
                logger.warning("search indexes get no checkpoint: %s [event=checkpoint_failed]", error)
                self._not_before, self._kept = trio.current_time() + RETRY_SECONDS, names

    async def _keep_only(self, names: set[str]) -> None:
        await trio.to_thread.run_sync(self._files.keep_only, names)
        self._were_deleted |= not names and self._kept != names
        self._kept = names

    def _has_room(self, size: int) -> bool:
        """Whether so many bytes more leave the store the headroom below which it would slow down its writers."""
        figures = self._disk.statistics()
        return figures["disk_headroom_bytes"] - size >= 3 * figures["disk_reserve_bytes"]

    async def _write_one(self, indexes: Indexes) -> None:
        due = (each for each in indexes.entries.values() if _is_due(each) and self._has_room(2 * each.size_bytes))
        if (entry := max(due, key=lambda each: each.work - (each.saved_work or 0), default=None)) is None:
            return
        began = trio.current_time()
        while indexes.read_changes():
            await trio.lowlevel.checkpoint()
        if (indexer := entry.indexer) is None or not _is_due(entry):
            return
        name, work = entry.checkpoint, entry.work
        with closing(indexer.index.export(indexer.stale_keys())) as records:
            encoded = _next_slice(records)  # at once, since it opens the snapshot
            with trio.CancelScope(shield=True):
                writer = await trio.to_thread.run_sync(self._files.writer, name)
            try:
                while encoded:
                    await trio.to_thread.run_sync(writer.append, encoded)
                    if entry.indexer is not indexer or not self._has_room(0):
                        return
                    encoded = _next_slice(records)
                await trio.to_thread.run_sync(writer.commit)
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(writer.abort)
        entry.saved_work = work
        self._not_before = (now := trio.current_time()) + PAUSE_FACTOR * (now - began)


def _is_due(entry: Entry) -> bool:
    if (indexer := entry.indexer) is None or indexer.is_scanning or indexer.queued > QUEUED_MAX:
        return False
    if (count := len(indexer.index.live)) < UNSAVED_MIN:
        return False
    part = UNSAVED_PART if indexer.queued or indexer.index.has_chores else UNSAVED_PART_AT_REST
    return entry.saved_work is None or entry.work - entry.saved_work >= max(UNSAVED_MIN, part * count)


def _next_slice(records: Records) -> list[bytes]:
    encoded, until = [], time.monotonic() + SLICE_SECONDS
    for each in records:
        encoded.append(msgspec.msgpack.encode(each))
        if time.monotonic() >= until:
            break
    return encoded
