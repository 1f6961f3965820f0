"""The positions of recent transactions by key; see transaction_index.pxd."""

from libc.stdint cimport uint64_t
from libc.stdlib cimport calloc, free

from everwrite.crdt.clock cimport Dot, vector_free, vector_get, vector_init, vector_raise
from everwrite.util.coding cimport Slice
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status, check

cdef enum:
    TRANSACTION_SLOTS = 1 << 16


cdef class TransactionIndex:
    """An upper bound of each origin's last transaction on each key."""

    def __cinit__(self):
        vector_init(&self.newest)
        vector_init(&self.unindexed)

    def __dealloc__(self):
        free(self.slots)
        vector_free(&self.newest)
        vector_free(&self.unindexed)

    cdef int add(self, Slice key, Dot dot) noexcept nogil:
        cdef size_t slot = hash64(key, dot.origin) % TRANSACTION_SLOTS
        if self.slots == NULL:
            self.slots = <uint64_t*>calloc(TRANSACTION_SLOTS, sizeof(uint64_t))
        if self.slots == NULL or vector_raise(&self.newest, dot.origin, dot.timestamp) < 0:
            return Status.ERR_MEMORY
        self.slots[slot] = max(self.slots[slot], dot.timestamp)
        return Status.OK

    cdef int assume(self, dict positions) except -1:
        for origin, timestamp in positions.items():
            check(vector_raise(&self.unindexed, origin, timestamp))
            check(vector_raise(&self.newest, origin, timestamp))
        return 0

    cdef uint64_t last(self, Slice key, uint64_t origin) noexcept nogil:
        cdef uint64_t found = 0 if self.slots == NULL else self.slots[hash64(key, origin) % TRANSACTION_SLOTS]
        return max(vector_get(&self.unindexed, origin), min(found, vector_get(&self.newest, origin)))
