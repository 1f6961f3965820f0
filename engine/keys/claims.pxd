"""Detects that another replica has taken what this one has also taken: a popped element, or a key won by SET NX.

A *claim* is the time of this store's latest pop or NX write of a key. Claims are a direct-mapped cache, so a race can
be missed, but one that keeps happening is found. Thread safety: needs the store's lock.
"""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.util.coding cimport Buffer, Slice

cdef enum ClaimKind:
    CLAIM_POP = 1
    CLAIM_NX = 2


cdef struct ClaimSlot:
    uint64_t key_hash
    uint64_t timestamp


@cython.final
cdef class Claims:
    cdef ClaimSlot* slots
    cdef Buffer races           # of each: the key (a slice), its ClaimKind (1 byte), the other origin (8 bytes)

    cdef void add(self, int kind, Slice key, uint64_t timestamp) noexcept nogil
    cdef uint64_t time_of(self, int kind, Slice key) noexcept nogil     # 0: there is no claim
    cdef void report(self, int kind, Slice key, uint64_t origin) noexcept nogil
