"""The index by score of sorted sets, which `SortedSetType.reindex` keeps.

Each live member of a sorted set has an empty entry under: space byte, length of the key (4 bytes, big-endian), key,
score as 8 bytes that sort, member. The index is derived, local, and changes with the element in the same step.
Invariant: a member has exactly one entry in the index, under the score that it shows, while it is alive, and none else.
"""

from libc.stdint cimport uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer, Slice


# Before the kinds in `mask` are cleared: drops their indexes of ranks and of pending entries.
cdef int before_clear(Keyspace keys, int mask) noexcept nogil

cdef int put_order_key(Buffer* into, Slice key, uint64_t order, Slice member) noexcept nogil
cdef int make_order_key(Keyspace keys, double score, Slice member) noexcept nogil
cdef Slice order_place(Keyspace keys) noexcept nogil
