"""Merging sorted sources into one table file, and the choice of what to merge."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

import os

from everwrite.fs.files cimport Files
from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.merge_iterator cimport merge_free, merge_key, merge_next, merge_removed, merge_seek, merge_value
from everwrite.storage.table_writer cimport TableWriter
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, buffer_slice, slice_of
from everwrite.util.pins cimport ew_load, ew_store
from everwrite.util.status cimport check
from everwrite.util.threads cimport ew_monotonic_ns

from everwrite.errors import StorageError
from everwrite.storage.manifest import TableInfo

TABLES_MAX = 8
# Merged at once when there are more: wide enough that an entry isn't rewritten at every flush.
WINDOW = 4
# What is kept in memory of the entries of a table that is being written; 16 bytes each, twice.
INDEX_ENTRIES = 1 << 20


cdef extern from "<sched.h>" nogil:
    int sched_yield()

cdef enum Yielding:
    YIELD_EVERY_BYTES = 32 << 10       # some tens of microseconds of work
    YIELD_ENTRY_BYTES = 128            # what an entry costs beside its bytes
    # Other threads get at most so many times the time that the merge has worked:
    YIELD_FACTOR = 8
    YIELD_FACTOR_URGENT = 2            # in a flush, and in a compaction that flushes are adding work to
    YIELD_CREDIT_NS = 20000000


cdef struct Pace:
    size_t bytes                       # since the last check
    uint64_t resumed_ns
    int64_t credit_ns                  # time that may still be given away
    unsigned long long flushes         # `flushes_begun` before the merge


cdef unsigned long long flushes_begun = 0  # by all stores of the process; only its changes matter


cdef inline void _yield_cpu(Pace* pace, size_t entry_bytes) noexcept nogil:
    """Let a runnable thread have the core, instead of making a request wait for the end of a time slice.

    A lower priority would do the same, but could starve the merge, also while it holds the GIL or the store's lock.
    """
    cdef uint64_t now
    cdef int64_t factor = YIELD_FACTOR
    pace.bytes += entry_bytes + YIELD_ENTRY_BYTES
    if pace.bytes < YIELD_EVERY_BYTES:
        return
    pace.bytes = 0
    now = ew_monotonic_ns()
    if ew_load(&flushes_begun) != pace.flushes:
        factor = YIELD_FACTOR_URGENT
    pace.credit_ns = min(pace.credit_ns + factor * <int64_t>(now - pace.resumed_ns), <int64_t>YIELD_CREDIT_NS)
    pace.resumed_ns = now
    if pace.credit_ns > 0:
        sched_yield()
        pace.resumed_ns = ew_monotonic_ns()
        pace.credit_ns -= <int64_t>(pace.resumed_ns - now)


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
    cdef Pace pace = Pace(bytes=0, resumed_ns=ew_monotonic_ns(), credit_ns=0, flushes=ew_load(&flushes_begun))
    if m.count and m.sources[0].file.table == NULL:
        ew_store(&flushes_begun, pace.flushes + 1)
    while status == 1:
        _yield_cpu(&pace, merge_key(m).size + merge_value(m).size)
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
