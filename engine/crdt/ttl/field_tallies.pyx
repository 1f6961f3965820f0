"""A set-associative LRU cache of field tallies; see field_tallies.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memset

from everwrite.crdt.state cimport Sum
from everwrite.storage.dead_ranges cimport DeadRanges
from everwrite.util.coding cimport Slice, store_u64
from everwrite.util.hashing cimport hash64


cdef enum:
    TALLY_WAYS = 8


cdef inline size_t _tally_sets(FieldTallies tallies) noexcept nogil:
    return max(tallies.ranges.memory_max // (TALLY_WAYS * sizeof(FieldTally)), <size_t>1)


@cython.no_gc_clear
cdef class FieldTallies:
    """The tallies of one store. They take up to `range_bytes`, and so do their ranges."""

    def __cinit__(self, size_t range_bytes):
        self.ranges = DeadRanges()
        self.ranges.memory_max = range_bytes

    def __dealloc__(self):
        free(self.slots)

    def memory_bytes(self):
        """What the tallies and their ranges take."""
        return self.ranges.memory + (0 if self.slots == NULL else _tally_sets(self) * TALLY_WAYS * sizeof(FieldTally))

    cdef FieldTally* find(self, Slice key, Sum sum, int64_t now_ms) noexcept nogil:
        if self.slots == NULL:
            return NULL
        cdef uint64_t key_hash = hash64(key, 0)
        cdef FieldTally* ways = &self.slots[key_hash % _tally_sets(self) * TALLY_WAYS]
        cdef FieldTally* found = NULL
        cdef int i
        for i in range(TALLY_WAYS):
            if ways[i].key_hash == key_hash and ways[i].sum.low == sum.low and ways[i].sum.high == sum.high:
                # A snapshot, or a clock that was set back, gets a tally of its own.
                if (0 if found == NULL else found.used_ms) < ways[i].used_ms <= now_ms:
                    found = &ways[i]
        if found != NULL:
            self.uses += 1
            found.last_use, found.used_ms = self.uses, now_ms
        return found

    cdef FieldTally* add(self, Slice key, Sum sum, int64_t now_ms) noexcept nogil:
        if self.slots == NULL:
            self.slots = <FieldTally*>calloc(_tally_sets(self) * TALLY_WAYS, sizeof(FieldTally))
            if self.slots == NULL:
                return NULL
        cdef uint64_t key_hash = hash64(key, 0)
        cdef FieldTally* ways = &self.slots[key_hash % _tally_sets(self) * TALLY_WAYS]
        cdef FieldTally* tally = ways
        cdef int i
        for i in range(TALLY_WAYS):
            if ways[i].last_use < tally.last_use:
                tally = &ways[i]
        self.uses += 1
        memset(tally, 0, sizeof(FieldTally))
        tally.key_hash, tally.sum, tally.last_use, tally.used_ms = key_hash, sum, self.uses, now_ms
        store_u64(&tally.prefix[1], self.uses)
        return tally
