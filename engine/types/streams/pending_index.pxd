"""The index of a stream's pending entries by consumer (docs/internals/formats/stream.md).

It is derived and local. Like an index of ranks, whose key space and flag in the head it uses, it is made at the first
question that a short walk cannot answer, is then written in the same step as the elements, and goes with the stream.

Invariants, while the head has the flag: a pending entry without an acknowledgement has one entry, under its newest
owner; each consumer with such entries has their count; there is nothing else. Without the flag there is no entry.
Thread safety: needs the lock. Every function is about the loaded key.
"""

from everwrite.crdt.state cimport KIND_STREAM, Collection, head_find
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer, Slice


cdef inline bint has_pending_index(Keyspace keys) noexcept nogil:
    cdef const Collection* held = head_find(&keys.head, KIND_STREAM)
    return held != NULL and held.levels != 0 and not keys.order.ranks_off


# 1, 0 if this store cannot write, or an error.
cdef int pending_index_make(Keyspace keys) noexcept nogil
# Around the join of a stream's element, as `DataType.before_join` and `reindex`.
cdef int pending_index_before(Keyspace keys, bint live) noexcept nogil
cdef int pending_index_after(Keyspace keys, bint live) noexcept nogil
# Whether the invariants hold: 1, 0 or an error.
cdef int pending_index_check(Keyspace keys) noexcept nogil

# Replace `into` by the key of a consumer's count, or by the prefix of its entries, which a reference follows.
cdef int put_count_key(Keyspace keys, Buffer* into, Slice group, Slice consumer) noexcept nogil
cdef int put_owned_prefix(Keyspace keys, Buffer* into, Slice group, Slice consumer) noexcept nogil
