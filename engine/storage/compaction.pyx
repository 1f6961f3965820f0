"""Merging sorted sources into one table file."""

from libc.stdint cimport uint8_t, uint64_t

import os

from everwrite.fs.files cimport Files
from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.merge_iterator cimport merge_free, merge_key, merge_next, merge_removed, merge_seek, merge_value
from everwrite.storage.pacing cimport Pace, pace_entry
from everwrite.storage.table_format cimport BLOCK_TARGET
from everwrite.storage.table_writer cimport TableWriter
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, buffer_slice, slice_compare, slice_of
from everwrite.util.status cimport check

from everwrite.errors import StorageError
from everwrite.storage.manifest import TableInfo

# What is kept in memory of the entries of a table that is being written; 16 bytes each, twice.
INDEX_ENTRIES = 1 << 20


cdef enum:
    INDEX_ENTRY_BYTES = 5              # about what an entry adds to a table's hash index
    # A paced job has time to sync often, and a sync of the log then waits behind less.
    PACED_SYNC_BYTES = 1 << 20


cdef class CompactionFilter:
    """Decides which entries a compaction keeps, drops or rewrites. This base class keeps all of them."""

    def __cinit__(self):
        buffer_init(&self.slimmed)

    def __dealloc__(self):
        merge_free(&self.elements)
        buffer_free(&self.slimmed)

    def resume(self, size_t age, summary):
        """Take the `summary()` of the filter that wrote the input `age`. The oldest inputs come first."""

    def summary(self):
        """What the next filter should know about the output table."""

    cdef int looks(self, const Merge* m, BlockCache cache) noexcept nogil:
        return Collected.KEPT


cdef inline bint _is_cut(const Cut* cut, TableWriter writer, uint64_t blocks, Slice key) noexcept nogil:
    cdef uint64_t size = writer.size + min(writer.block.size, <size_t>BLOCK_TARGET) + INDEX_ENTRY_BYTES * writer.entries
    if cut.until != NULL and slice_compare(key, cut.until[0]) >= 0:
        return True
    return (size >= cut.size or blocks >= cut.blocks) and key.data[0] >= cut.whole_below


cdef int _copy(
    TableWriter writer, Merge* m, BlockCache cache, bint drop_removed, CompactionFilter collector, const Cut* cut,
    Pace* pace,
) noexcept nogil:
    cdef uint8_t nothing = 0
    cdef int status = 1 if m.live else merge_seek(m, cache, slice_of(&nothing, 0))
    while status == 1:
        if (
            pace != NULL and pace_entry(pace, merge_key(m).size + merge_value(m).size)
            and writer.unsynced >= PACED_SYNC_BYTES and (status := writer.sync()) < 0
        ):
            return status
        if collector is not None:
            status = collector.looks(m, cache)
        else:
            status = Collected.KEPT if not merge_removed(m) else Collected.DROPPED if drop_removed else Collected.MARKED
        if status == Collected.KEPT:
            status = writer.add(merge_key(m), merge_value(m), False)
        elif status == Collected.SLIMMED:
            status = writer.add(merge_key(m), buffer_slice(&collector.slimmed), False)
        elif status == Collected.MARKED:
            status = writer.add(merge_key(m), slice_of(&nothing, 0), True)
        if status < 0:
            return status
        status = merge_next(m, cache)
        if status == 1 and cut != NULL and _is_cut(cut, writer, cache.misses, merge_key(m)):
            status = 0
    if status == 0 and writer.entries > 0:
        status = writer.finish()
    return status


cdef object merge_to_table(
    Files files, BlockCache cache, str path, uint64_t number, tuple flushes, Merge* m, bint drop_removed,
    CompactionFilter collector=None, const Cut* cut=NULL, Pace* pace=NULL,
):
    cdef TableWriter writer = TableWriter(files, os.fsencode(path), *flushes, index_entries=INDEX_ENTRIES)
    cdef bint bounded = cut != NULL and cut.size != 0
    cdef int status
    try:
        with nogil:
            status = _copy(writer, m, cache, drop_removed, collector, cut if bounded else NULL, pace)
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
        number, writer.size, writer.entries, writer.removed, writer.smallest_key(), writer.largest_key(),
        bounded=bounded,
    )
