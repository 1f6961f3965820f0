"""The order of sorted sets and sequences, kept up to date as their elements are joined.

Each live member of a sorted set has an empty entry under: space byte, length of the key (4 bytes, big-endian), key,
score as 8 bytes that sort, member. The index is derived, local, and changes with the element in the same step.
Invariant: a member has exactly one entry in the index, under the score that it shows, while it is alive, and none else.
"""

from libc.stdint cimport uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer, Slice


# `element` holds the element before, and again after a join that changed it (but no values any more: storing it may
# have overwritten them; `encoded` has them while the element is alive); `element_key` is its entry's key.
cdef int element_before(Keyspace keys, int kind, bint live) noexcept nogil
cdef int element_after(Keyspace keys, int kind, bint live) noexcept nogil
# Before the kinds in `mask` are cleared: drops their indexes of ranks and of pending entries.
cdef int before_clear(Keyspace keys, int mask) noexcept nogil

cdef int put_order_key(Buffer* into, Slice key, uint64_t order, Slice member) noexcept nogil
cdef int make_order_key(Keyspace keys, double score, Slice member) noexcept nogil
cdef Slice order_place(Keyspace keys) noexcept nogil
