"""Remembers when each origin last wrote a key in a transaction, that is, in one atomic group with another key.

A key's state can be sent ahead of the log once the receiver has applied these positions: it then shows no part of a
transaction. The index is in memory and lossy. Its answers may be too late, but are never too early.

Thread safety: needs the keyspace's lock.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.clock cimport Dot, Vector
from everwrite.util.coding cimport Slice


cdef class TransactionIndex:
    cdef uint64_t* slots                # timestamps by hash of key and origin; allocated with the first transaction
    cdef Vector newest                  # over all keys
    cdef Vector unindexed               # updates whose groups were not seen: any of them may be a transaction

    cdef int add(self, Slice key, Dot dot) noexcept nogil  # OK or ERR_MEMORY
    cdef int assume(self, dict positions) except -1  # raises `unindexed`
    cdef uint64_t last(self, Slice key, uint64_t origin) noexcept nogil  # 0: never
