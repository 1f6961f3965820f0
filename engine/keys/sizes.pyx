"""The sizes of keys; see sizes.pxd."""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS
from everwrite.crdt.state cimport Head, head_deadline, head_evicted, head_kind
from everwrite.keys.changes.key_changes cimport KEY_LIVE, KeyChange
from everwrite.keys.data_type cimport DataType
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_slice, get_slice, get_u8, put_slice, put_u8, reader_of, slice_compare, slice_equal,
)


cdef uint64_t head_written_at(const Head* head) noexcept nogil:
    cdef uint64_t newest = head.dot.timestamp if head.has_register else 0
    cdef size_t i
    for i in range(head.size):
        newest = max(newest, head.rows[i].context, head.rows[i].counter)
    for i in range(<size_t>head.collection_count):
        newest = max(newest, head.collections[i].newest.timestamp)
    return newest


cdef void describe_head(const Head* head, KeyChange* record) noexcept nogil:
    cdef int i
    record.deadline = 1 if head_evicted(head) else head_deadline(head)
    record.value_bytes = head.value.size if head.has_register and not head.tombstone else 0
    record.elements = 0
    for i in range(head.collection_count):
        if TRAITS[head.collections[i].kind].hidden:
            continue
        record.elements += head.collections[i].count
        record.value_bytes += (<DataType>DATA_TYPES[head.collections[i].kind]).table_footprint(
            head.collections[i].count
        )
    if head_kind(head):
        record.flags |= KEY_LIVE


cdef bint awaits_measuring(Keyspace keys, int kind) noexcept nogil:
    cdef Slice start
    cdef int first = first_unmeasured(keys, &start)
    return first != 0 and (kind > first or (kind == first and slice_compare(keys.name, start) >= 0))


cdef int first_unmeasured(Keyspace keys, Slice* name) noexcept nogil:
    cdef Reader r = reader_of(buffer_slice(&keys.sizes.unmeasured))
    if keys.sizes.unmeasured.size == 0 or not slice_equal(get_slice(&r), keys.loaded_key()):
        return 0
    name[0] = get_slice(&r)
    return get_u8(&r)


cdef int mark_unmeasured(Keyspace keys, int kind, Slice name) noexcept nogil:
    cdef Buffer* mark = &keys.sizes.unmeasured
    mark.size = 0
    return put_slice(mark, keys.loaded_key()) or put_slice(mark, name) or put_u8(mark, <uint8_t>kind)
