"""The order of elements, and of field TTLs (crdt/ttl/field_expiry.pxd); see order_index.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.ttl.field_expiry cimport put_field_index_key, ttl_deadline
from everwrite.crdt.scores cimport element_score, sortable, store_sortable
from everwrite.crdt.state cimport (
    KIND_FIELD_TTL, KIND_JSON, KIND_LAST, KIND_SEQUENCE, KIND_SORTED_SET, KIND_STREAM, LEVELS_CLEARED, SPACE_ORDER,
    Collection, collection_key, element_decode, head_find,
)
from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.streams.pending_index cimport pending_index_after, pending_index_before
from everwrite.keys.ranks cimport rank_drop, rank_note
from everwrite.util.coding cimport Buffer, Slice, buffer_slice, put_bytes, slice_of
from everwrite.util.status cimport Status


cdef int put_order_key(Buffer* into, Slice key, uint64_t order, Slice member) noexcept nogil:
    cdef uint8_t score[8]
    store_sortable(score, order)
    return (
        collection_key(into, SPACE_ORDER, key) | put_bytes(into, score, 8) | put_bytes(into, member.data, member.size)
    )


cdef int make_order_key(Keyspace keys, double score, Slice member) noexcept nogil:
    return put_order_key(&keys.order.order_key, keys.loaded_key(), sortable(score), member)


cdef Slice order_place(Keyspace keys) noexcept nogil:
    """Where the entry whose key was made last lies in the order: score and member."""
    # Space and length of the key stand before the key, which has its space byte in `key`.
    cdef size_t start = 4 + keys.key.size
    return slice_of(keys.order.order_key.data + start, keys.order.order_key.size - start)


cdef int element_before(Keyspace keys, int kind, bint live) noexcept nogil:
    if kind == KIND_SORTED_SET and live:
        keys.order.score_before = element_score(&keys.element)
    elif kind == KIND_FIELD_TTL:
        keys.order.deadline_before = ttl_deadline(&keys.element)
    keys.order.listed_before = live
    return pending_index_before(keys, live) if kind == KIND_STREAM else Status.OK


cdef int _index_field_ttl(Keyspace keys, bint live) noexcept nogil:
    cdef int64_t before = keys.order.deadline_before
    cdef int64_t after = 0
    cdef Buffer* entry = &keys.order.order_key
    cdef int status = Status.OK
    if live:
        if element_decode(&keys.element, buffer_slice(&keys.encoded)) < 0:
            return Status.ERR_MEMORY
        after = ttl_deadline(&keys.element)
    if before and before != after:
        keys.order.earliest_removed |= before == keys.head.field_deadline
        status = put_field_index_key(entry, keys.loaded_key(), before, keys.name)
        if status == 0:
            status = keys.lsm.remove(buffer_slice(entry))
    if after and before != after and status >= 0:
        if not 0 < keys.head.field_deadline <= after:
            keys.head.field_deadline = after
        status = put_field_index_key(entry, keys.loaded_key(), after, keys.name)
        if status == 0:
            status = keys.lsm.put(buffer_slice(entry), slice_of(NULL, 0))
    return status


cdef int element_after(Keyspace keys, int kind, bint live) noexcept nogil:
    cdef double score = 0.0
    cdef int status = Status.OK
    if (kind == KIND_SEQUENCE or kind == KIND_JSON) and live != keys.order.listed_before:
        return rank_note(keys, kind, keys.name, 1 if live else -1)
    if kind == KIND_FIELD_TTL:
        return _index_field_ttl(keys, live)
    if kind == KIND_STREAM:
        return pending_index_after(keys, live)
    if kind != KIND_SORTED_SET:
        return Status.OK
    if live:
        # Values lie where the element stood in the store, and storing it may have overwritten that place.
        if element_decode(&keys.element, buffer_slice(&keys.encoded)) < 0:
            return Status.ERR_MEMORY
        score = element_score(&keys.element)
        if keys.order.listed_before and score == keys.order.score_before:
            return Status.OK
    if keys.order.listed_before:
        status = make_order_key(keys, keys.order.score_before, keys.name)
        if status == 0:
            status = keys.lsm.remove(buffer_slice(&keys.order.order_key))
        if status == 0:
            status = rank_note(keys, kind, order_place(keys), -1)
    if live and status >= 0:
        status = make_order_key(keys, score, keys.name)
        if status == 0:
            status = keys.lsm.put(buffer_slice(&keys.order.order_key), slice_of(NULL, 0))
        if status == 0:
            status = rank_note(keys, kind, order_place(keys), 1)
    return status


cdef int before_clear(Keyspace keys, int mask) noexcept nogil:
    cdef const Collection* held
    cdef int kind
    cdef int status
    # A clear goes through all elements: the counts would be written for each of them.
    for kind in range(KIND_SORTED_SET, KIND_LAST + 1):
        held = head_find(&keys.head, kind)
        if mask >> kind & 1 and held != NULL and 0 < held.levels < LEVELS_CLEARED:
            status = rank_drop(keys, kind)
            if status < 0:
                return status
    return Status.OK
