"""Key ranges of an Lsm that are known to hold only dead entries, so that iterators can jump over them.

An entry is dead if it is a deletion marker or, in the filtered view, if the `EntryFilter` hides it. Iterators record
the runs of dead entries that they step over. A write into a range splits it, and the death of the entry between two
ranges merges them. The ranges are a cache: they are not stored, and dropping any of them is always correct.

Thread safety: serialised with the map.
Invariants: a range is an open interval that holds no live entry of its view. There is one tree per view and first key
byte, and the ranges of a tree do not overlap. Flushes and compactions never make a dead entry live.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from everwrite.util.coding cimport Slice


cdef enum:
    RUN_MIN = 16                       # shorter runs are cheaper to step over than to jump over


cdef struct DeadRange:
    # A treap node. The bytes of both bounds follow it.
    DeadRange* left
    DeadRange* right
    DeadRange* previous                # in key order
    DeadRange* next
    uint32_t priority
    uint32_t era                       # the map's compaction count when an iterator last met dead entries here
    uint64_t weight                    # estimated number of dead entries
    Slice low
    Slice high


cdef struct RangeTree:
    DeadRange* root
    DeadRange* recent                  # the last one found, or NULL: a scan wants its neighbour next
    uint64_t weight                    # of all ranges
    uint64_t idle_writes               # writes that searched the tree since an iterator last used it
    int64_t valid_from_ms              # the ranges may hold entries that are visible before this time


cdef class EntryFilter:
    # Must depend on its arguments alone, and an entry that is hidden at `now_ms` must be hidden at every later time.
    # It never hides an empty value.
    cdef bint hides(self, Slice key, Slice value, int64_t now_ms) noexcept nogil


cdef class DeadRanges:
    cdef RangeTree trees[512]          # by first key byte; the filtered view follows the unfiltered one
    cdef EntryFilter filter
    cdef size_t memory                 # bytes
    cdef size_t memory_max
    cdef uint64_t random

    cdef inline RangeTree* tree(self, uint8_t first_byte, bint filtered) noexcept nogil:
        return &self.trees[first_byte + 256 * <size_t>filtered]

    # The range in which a move from `key` continues, or NULL. It is valid until the ranges change.
    cdef const DeadRange* ahead(self, RangeTree* tree, Slice key, bint backwards, int64_t now_ms) noexcept nogil
    # Record that (low, high) holds no live entry at `now_ms`. The iterator visited `steps` dead entries there.
    cdef void record(
        self, RangeTree* tree, Slice low, Slice high, uint64_t steps, uint32_t era, int64_t now_ms
    ) noexcept nogil
    # Must follow every change of an entry.
    cdef void written(self, Slice key, Slice value, bint removed) noexcept nogil
    # Start as a copy of the ranges of a map with the same entries.
    cdef void inherit(self, DeadRanges other) noexcept nogil
