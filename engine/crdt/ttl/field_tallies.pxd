"""A cache of what reads have found out about the expired fields of maps: their number, and the ranges that they fill.

A tally belongs to one state of a map, which the checksum of its elements identifies. Merges carry it over to the next
state. After any other change, such as a rollback, no state matches it. So a store and its snapshots share the cache.

Thread safety: needs the keyspace's lock.
Invariants: a tally's ranges hold no field that is visible at `used_ms` or later; `counted_ms` <= `used_ms`.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.state cimport Sum
from everwrite.storage.dead_ranges cimport DeadRanges
from everwrite.util.coding cimport Slice


cdef enum:
    TALLY_PREFIX_BYTES = 10


cdef struct FieldTally:
    uint64_t key_hash
    Sum sum
    uint64_t last_use       # 0: the slot is free
    int64_t used_ms
    int64_t expired         # the fields that have expired by `counted_ms`
    int64_t counted_ms
    int64_t next_ms         # no other field expires before this
    uint8_t prefix[TALLY_PREFIX_BYTES]      # of the keys of its ranges; never reused


cdef class FieldTallies:
    cdef FieldTally* slots
    cdef uint64_t uses
    cdef DeadRanges ranges

    # Both results are valid until the next `add`. NULL: there is none, or no memory.
    cdef FieldTally* find(self, Slice key, Sum sum, int64_t now_ms) noexcept nogil
    cdef FieldTally* add(self, Slice key, Sum sum, int64_t now_ms) noexcept nogil
