"""The keys of the index by score; see order_index.pxd."""

from libc.stdint cimport uint64_t

from everwrite.crdt.scores cimport sortable
from everwrite.crdt.state cimport LEVELS_CLEARED, SPACE_ORDER, Collection, collection_key
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ranks cimport rank_drop
from everwrite.util.coding cimport Buffer, Slice, put_bytes, put_u64_big, slice_of
from everwrite.util.status cimport Status


cdef int put_order_key(Buffer* into, Slice key, uint64_t order, Slice member) noexcept nogil:
    cdef int failed = collection_key(into, SPACE_ORDER, key) or put_u64_big(into, order)
    return failed or put_bytes(into, member.data, member.size)


cdef int make_order_key(Keyspace keys, double score, Slice member) noexcept nogil:
    return put_order_key(&keys.order.order_key, keys.loaded_key(), sortable(score), member)


cdef Slice order_place(Keyspace keys) noexcept nogil:
    """Where the entry whose key was made last lies in the order: score and member."""
    # Space and length of the key stand before the key, which has its space byte in `key`.
    cdef size_t start = 4 + keys.key.size
    return slice_of(keys.order.order_key.data + start, keys.order.order_key.size - start)


cdef int before_clear(Keyspace keys, int mask) noexcept nogil:
    cdef Collection held
    cdef int i, status
    # A clear goes through all elements: the counts would be written for each of them.
    for i in range(keys.head.collection_count):
        held = keys.head.collections[i]
        if mask >> held.kind & 1 and 0 < held.levels < LEVELS_CLEARED:
            status = rank_drop(keys, held.kind)
            if status < 0:
                return status
    return Status.OK
