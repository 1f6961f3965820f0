"""Which part of all keys a store holds; see holdings.pyx.

Invariants: what is held of a key in an unfilled leaf is right, as far as it goes; a leaf is unfilled before
anything is taken out of it; both are in the log before they are done.
"""

from libc.stdint cimport uint64_t

from everwrite.replica.refusals cimport RefusingKeyspace
from everwrite.util.coding cimport Buffer, Slice

cdef enum Holding:
    FILLED = 0
    UNFILLED = 1
    LEFT = 2               # unfilled, and purged


cdef class HoldingKeyspace(RefusingKeyspace):
    cdef uint64_t marked_at         # where the log was when partitions were last marked

    # OK, ERR_DECODE (not a set of so many partitions), or ERR_MEMORY
    cdef int mark_partitions(self, int what, int bits, Slice bitmap) noexcept nogil
    cdef int forget_key(self, Slice key) noexcept nogil                 # 1 it was there, 0, or an error
    cdef int forget_keys(self, Slice keys) noexcept nogil               # the content of a FRAME_PURGE
    cdef int _forget_entries(self, Buffer* prefix) noexcept nogil
