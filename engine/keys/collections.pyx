"""Sets and maps; see collections.pxd."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport MAX_KEY, MAX_VALUE, Kind, element_live, head_count, show_element
from everwrite.crdt.ttl.expired_fields cimport count_expired_fields
from everwrite.keys.deltas cimport Total, delta_begin, delta_end, next_total, put_element, put_removals, sum_checked
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.lifetime_writes cimport hides_expired_content
from everwrite.types.hashes.field_ttls cimport (
    begin_fields, increment_field, load_field, put_field_removal, put_field_ttl,
)
from everwrite.util.coding cimport Slice, empty_slice
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status, fault_key


cdef int _put_elements(
    Keyspace keys, int kind, const Slice* items, size_t count, bint with_values, int64_t* added
) noexcept nogil:
    cdef uint64_t before = 0 if keys.expired else head_count(&keys.head, kind)
    cdef bint replaces = head_count(&keys.head, kind) != 0
    cdef size_t step = 2 if with_values else 1
    cdef size_t i
    cdef int status
    added[0] = 0
    for i in range(count * step):
        if items[i].size > (<size_t>MAX_VALUE if with_values and i % 2 else <size_t>MAX_KEY):
            return fault_key(Status.ERR_TOO_LARGE, keys.loaded_key())
    status = delta_begin(keys)
    status = status or put_removals(keys, kind)
    for i in range(count):
        if status < 0:
            return status
        status = keys.load_element(kind, items[i * step]) if replaces else 0
        if status >= 0:
            status = put_element(
                keys, kind, items[i * step], ELEMENT_WRITE, items[i * step + 1] if with_values else empty_slice(), 0,
                replaces,
            )
        # A renewal may bring the old value back, which then needs its TTL.
        if status >= 0 and with_values and not (keys.expired and hides_expired_content(keys)):
            status = put_field_ttl(keys, items[i * step], 0)
    status = status or delta_end(keys)
    if status == Status.OK:
        added[0] = <int64_t>(head_count(&keys.head, kind) - before)
    return status


cdef int op_remove_elements(
    Keyspace keys, Slice key, int kind, const Slice* names, size_t count, int64_t* removed
) noexcept nogil:
    cdef uint64_t before
    cdef bint begun = False
    cdef size_t i
    cdef int status = (
        begin_fields(keys, key, names, count, 1, False) if TRAITS[kind].expiring else keys.begin_as(key, kind)
    )
    removed[0] = 0
    if status <= 0:
        return status
    before = head_count(&keys.head, kind)
    for i in range(count):
        if names[i].size > MAX_KEY:
            continue
        status = keys.load_element(kind, names[i])
        if status < 0:
            return status
        if not element_live(&keys.element):
            continue
        if not begun:
            begun = True
            status = delta_begin(keys)
            status = status or put_removals(keys, kind)
            status = status or keys.load_element(kind, names[i])
            if status < 0:
                return status
        if TRAITS[kind].expiring and keys.head.field_deadline:
            status = put_field_removal(keys, names[i])
        else:
            status = put_element(keys, kind, names[i], 0, empty_slice(), 0, True)
        if status < 0:
            return status
    if not begun:
        return Status.OK
    status = delta_end(keys)
    if status == Status.OK:
        removed[0] = <int64_t>(before - head_count(&keys.head, kind))
    return status


cdef int op_set_add(Keyspace keys, Slice key, const Slice* elements, size_t count, int64_t* added) noexcept nogil:
    cdef int status = keys.begin_as(key, Kind.KIND_SET)
    return status if status < 0 else _put_elements(keys, Kind.KIND_SET, elements, count, False, added)


cdef int op_set_contains(Keyspace keys, Slice key, Slice element) noexcept nogil:
    cdef int status = keys.load_as(key, Kind.KIND_SET, element)
    return status if status <= 0 else element_live(&keys.element)


cdef int loaded_set_contains(Keyspace keys, Slice element) noexcept nogil:
    cdef int status = 0 if keys.absent or element.size > MAX_KEY else keys.load_element(Kind.KIND_SET, element)
    return status if status <= 0 else element_live(&keys.element)


cdef int op_cardinality(Keyspace keys, Slice key, int kind, int64_t* count) noexcept nogil:
    cdef int64_t expired = 0
    cdef int status = keys.begin_as(key, kind)
    count[0] = 0
    if status <= 0:
        return status
    if TRAITS[kind].expiring and keys.head.field_deadline:
        expired = count_expired_fields(keys.lsm, key, &keys.head, keys.field_time())
        if expired < 0:
            return <int>expired
    count[0] = <int64_t>head_count(&keys.head, kind) - expired
    return Status.OK


cdef int op_map_set(Keyspace keys, Slice key, const Slice* pairs, size_t count, int64_t* added) noexcept nogil:
    cdef int status = begin_fields(keys, key, pairs, count, 2, False)
    return status if status < 0 else _put_elements(keys, Kind.KIND_MAP, pairs, count, True, added)


cdef int op_map_get(Keyspace keys, Slice key, Slice field, Slice* value) noexcept nogil:
    cdef int status = load_field(keys, key, field)
    return status if status <= 0 else show_element(&keys.element, keys.text, value)


cdef int op_map_increment(Keyspace keys, Slice key, Slice field, int64_t amount, int64_t* result) noexcept nogil:
    cdef Slice shown
    cdef int64_t current = 0
    cdef Total total
    cdef int status, kind = begin_fields(keys, key, &field, 1, 1, True)
    if kind < 0:
        return kind
    if field.size > MAX_KEY:
        return fault_key(Status.ERR_TOO_LARGE, key)
    status = keys.load_element(Kind.KIND_MAP, field)
    if status < 0:
        return status
    if kind and status and show_element(&keys.element, keys.text, &shown) and not parse_integer(shown, &current):
        return fault_key(Status.ERR_NOT_INTEGER, key)
    status = sum_checked(current, amount, result)
    status = status or next_total(keys, keys.element.rows, keys.element.row_count, amount, &total)
    return fault_key(status, key) if status < 0 else increment_field(keys, field, total)
