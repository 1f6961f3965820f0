"""One ordered view over several ordered sources, both ways; of equal keys the newest source's entry wins.

Removed entries are shown as such: it is the caller who knows whether anything older remains to be hidden.

Thread safety: none of its own. The sources must outlive the merge.
Invariant: order[0 .. live) holds the sources that are not at their end, by key (descending while `backwards`), then
age.
"""

from libc.stdint cimport uint64_t

from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.memtable cimport Memtable, MemtableCursor, entry_removed, entry_value
from everwrite.storage.table_cursor cimport TableCursor
from everwrite.storage.table_set cimport TableRun, TableSet
from everwrite.util.coding cimport Buffer, Slice


cdef struct Source:
    size_t age                         # 0 is the newest
    uint64_t head                      # of the key, to compare first
    Slice key                          # where it stands
    MemtableCursor memory              # one of these two: its table is not NULL
    TableCursor file
    TableRun run                       # `file` is in the table `index` of it
    size_t index


cdef struct Merge:
    Source* sources
    size_t count
    Source** order
    size_t live
    bint backwards
    Buffer turn                        # the key at which the direction was changed


cdef int merge_init(Merge* m, size_t capacity) noexcept nogil              # OK or ERR_MEMORY
cdef void merge_free(Merge* m) noexcept nogil
# Sources are added newest first, at most `capacity` of them, before the first seek.
cdef void merge_add_memtable(Merge* m, Memtable* t) noexcept nogil
cdef void merge_add_run(Merge* m, TableRun run) noexcept nogil
# The tables from `first` to before `stop`, with one source for each of their runs.
cdef void merge_add_tables(Merge* m, const TableSet* tables, size_t first, size_t stop) noexcept nogil

# All of them: 1 standing on an entry, 0 there is none, negative error. The seeks: the first entry whose key is
# >= `key`; the last whose key is <= `key`, or < `key`. `key` must not lie in the merge's sources.
cdef int merge_seek(Merge* m, BlockCache cache, Slice key) noexcept nogil
cdef int merge_seek_back(Merge* m, BlockCache cache, Slice key, bint or_equal) noexcept nogil
# As `merge_seek` after an earlier one, but only forward, and cheaper for a key that is near.
cdef int merge_advance(Merge* m, BlockCache cache, Slice key) noexcept nogil
# They leave all entries of the current key behind.
cdef int merge_next(Merge* m, BlockCache cache) noexcept nogil
cdef int merge_previous(Merge* m, BlockCache cache) noexcept nogil
# The newest source, a memory table, got new keys: find its place again. Must stand on an entry.
cdef int merge_refresh_newest(Merge* m, BlockCache cache) noexcept nogil


cdef inline Slice merge_key(const Merge* m) noexcept nogil:
    return m.order[0].key


cdef inline Slice merge_value(const Merge* m) noexcept nogil:
    if m.order[0].file.table != NULL:
        return m.order[0].file.value
    return entry_value(m.order[0].memory.entry)


cdef inline bint merge_removed(const Merge* m) noexcept nogil:
    if m.order[0].file.table != NULL:
        return m.order[0].file.removed
    return entry_removed(m.order[0].memory.entry)


# As `merge_seek`, or `merge_seek_back` if `backwards`, but without the sources that have no key with `prefix` ahead.
# Until the next seek, the entries without that prefix may therefore be outdated.
cdef int merge_seek_within(
    Merge* m, BlockCache cache, Slice prefix, Slice key, bint backwards, bint or_equal
) noexcept nogil
