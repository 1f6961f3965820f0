"""Merging sorted sources into one table file, and the choice of what to merge."""

from libc.stdint cimport uint8_t, uint64_t

import os

from everwrite.fs.files cimport Files
from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.merge_iterator cimport merge_free, merge_key, merge_next, merge_removed, merge_seek, merge_value
from everwrite.storage.table_writer cimport TableWriter
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, buffer_slice, slice_of
from everwrite.util.status cimport check

from everwrite.errors import StorageError
from everwrite.storage.manifest import TableInfo

TABLES_MAX = 8
# Merged at once when there are more: wide enough that an entry isn't rewritten at every flush.
WINDOW = 4
# What is kept in memory of the entries of a table that is being written; 16 bytes each, twice.
INDEX_ENTRIES = 1 << 20


def pick_run(tables):
    """Which adjacent tables to merge: (start, stop) in `tables` (of TableInfo, newest first), or None.

    Size-tiered: when all newer tables together reach the size of the oldest, or their remove
    markers may hide half of its entries, everything is merged, so that at most about half of
    the disk space in use is garbage. Else, when there are more than TABLES_MAX, the smallest
    adjacent ones.
    """
    if len(tables) < 2:
        return None
    *newer, oldest = tables
    if sum(table.size for table in newer) >= oldest.size:
        return 0, len(tables)
    if 2 * sum(table.removed for table in newer) >= oldest.entries:
        return 0, len(tables)
    if len(tables) <= TABLES_MAX:
        return None
    start = min(range(len(tables) - WINDOW + 1), key=lambda i: sum(table.size for table in tables[i:i + WINDOW]))
    return start, start + WINDOW


def pick_all(tables):
    """All tables, as `pick_run` would name them; None when that would change nothing."""
    if not tables or (len(tables) == 1 and tables[0].removed == 0):
        return None
    return 0, len(tables)


cdef class CompactionFilter:
    """Decides which entries a full compaction keeps, drops or rewrites. This base class keeps all of them."""

    def __cinit__(self):
        buffer_init(&self.slimmed)

    def __dealloc__(self):
        merge_free(&self.elements)
        buffer_free(&self.slimmed)

    def resume(self, summary):
        """Take the `summary()` of the filter that wrote the oldest input table."""

    def summary(self):
        """What the next filter should know about the output table."""

    cdef int looks(self, const Merge* m, BlockCache cache) noexcept nogil:
        return Collected.KEPT


cdef int _copy(
    TableWriter writer, Merge* m, BlockCache cache, bint drop_removed, CompactionFilter collector, bint collects
) noexcept nogil:
    cdef uint8_t nothing = 0
    cdef int status = merge_seek(m, cache, slice_of(&nothing, 0))
    cdef bint removed
    cdef int looked = Collected.KEPT
    cdef int written
    cdef Slice value
    while status == 1:
        removed = merge_removed(m)
        if collects:
            looked = Collected.KEPT if removed else collector.looks(m, cache)
            if looked < 0:
                return looked
            removed = removed or looked == Collected.DROPPED
        if not (drop_removed and removed):
            value = buffer_slice(&collector.slimmed) if looked == Collected.SLIMMED else merge_value(m)
            written = writer.add(merge_key(m), value, removed)
            if written < 0:
                return written
        status = merge_next(m, cache)
    if status == 0 and writer.entries > 0:
        status = writer.finish()
    return status


cdef object merge_to_table(
    Files files, BlockCache cache, str path, uint64_t number, tuple flushes, Merge* m, bint drop_removed,
    CompactionFilter collector=None,
):
    cdef TableWriter writer = TableWriter(files, os.fsencode(path), *flushes, index_entries=INDEX_ENTRIES)
    cdef bint collects = collector is not None
    cdef int status
    try:
        with nogil:
            status = _copy(writer, m, cache, drop_removed, collector, collects)
        check(status)
    except BaseException:
        try:
            files.remove(path)
        except StorageError:
            pass  # the first failure is the one to report; the next opening removes the file
        raise
    if writer.entries == 0:
        files.remove(path)
        return None
    return TableInfo(
        number, writer.size, writer.entries, writer.removed, writer.smallest_key(), writer.largest_key()
    )
