"""What this store's commands have relied on, so that race_checks.pxd can find the changes that contradict it.

A *cell* is the hash of a key, or of one of its elements. An *assumption* records when a command last relied on a
cell. Assumptions are a direct-mapped cache, so a race can be missed, but one that keeps happening is found.

Thread safety: needs the store's lock.
"""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.util.coding cimport Buffer, Slice
from everwrite.util.hashing cimport hash64

cdef enum AssumptionKind:
    ASSUMED_POP = 1       # an element was handed to one consumer
    ASSUMED_NX = 2        # SET NX has won; the time is that of the register
    ASSUMED_ABSENT = 3    # another write needed the cell to be absent
    ASSUMED_PRESENT = 4   # a write needed it to exist
    ASSUMED_TAKE = 5      # its value was returned, and deleted or replaced
    ASSUMED_UPDATE = 6    # a write was computed from its value
    ASSUMED_ID = 7        # it is a counter that has issued an id
    ASSUMED_DELETED = 8   # the count of a delete was relied on
    ASSUMED_TTL = 9       # a write has kept its TTL, or needed it to have none
    ASSUMED_HAS_TTL = 10  # a write needed a field to have one
    ASSUMED_TYPE = 11     # only reported: writes of different types need no assumption to be found
    # In place of times, the two halves of the highest stream ID that XREAD has returned.
    ASSUMED_TAIL = 12
    ASSUMED_TAIL_SEQUENCE = 13


cdef struct AssumptionSlot:
    uint64_t tag
    uint64_t timestamp


cdef inline uint64_t key_cell(Slice key) noexcept nogil:
    return hash64(key, 0)


cdef inline uint64_t element_cell(uint64_t key, Slice name) noexcept nogil:
    return hash64(name, key)


@cython.final
cdef class Assumptions:
    cdef AssumptionSlot* slots
    cdef uint64_t newest        # no assumption is later
    cdef int of_elements        # the AssumptionKind for the elements that this store is changing; 0: none
    cdef bint counts_ttl_changes
    cdef uint64_t ttl_changes   # this store's changes that left the value as it was, while they are counted
    cdef void* command_state    # of the server's dispatcher; freed with this object
    cdef Buffer strict          # slices: the prefixes under which every count is relied on
    cdef Buffer races           # of each: the key (a slice), its AssumptionKind (1 byte), the other origin (8 bytes)

    cdef void put(self, int kind, uint64_t cell, uint64_t timestamp) noexcept nogil
    cdef uint64_t get(self, int kind, uint64_t cell) noexcept nogil     # 0: there is no assumption
    cdef void report(self, int kind, Slice key, uint64_t origin) noexcept nogil

    cdef inline void add(self, int kind, Slice key, uint64_t timestamp) noexcept nogil:
        self.put(kind, key_cell(key), timestamp)
