"""Updates of field TTLs; see field_ttls.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.field_expiry cimport field_deadline, fields_due
from everwrite.crdt.state cimport KIND_FIELD_TTL, KIND_MAP, MAX_KEY, element_live
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice, empty_slice, slice_of, store_u64
from everwrite.util.status cimport Status


cdef int64_t _loaded_deadline(Keyspace keys, Slice field) noexcept nogil:
    if keys.head.field_deadline == 0:
        return 0
    return field_deadline(keys.lsm, keys.loaded_key(), field, &keys.element)


cdef int _loaded_has_expired(Keyspace keys, Slice field) noexcept nogil:
    cdef int64_t deadline
    if keys.head.field_deadline == 0 or not fields_due(&keys.head, keys.field_time()):
        return 0
    deadline = _loaded_deadline(keys, field)
    return <int>deadline if deadline <= 0 else deadline <= keys.field_time()


cdef int load_field(Keyspace keys, Slice key, Slice field) noexcept nogil:
    cdef int status = keys.begin_as(key, KIND_MAP)
    return status if status <= 0 else load_live_field(keys, field)


cdef int load_live_field(Keyspace keys, Slice field) noexcept nogil:
    cdef int status = keys.load_element(KIND_MAP, field) if field.size <= <size_t>MAX_KEY else 0
    if status <= 0 or not element_live(&keys.element):
        return min(status, 0)
    status = _loaded_has_expired(keys, field)
    return status if status < 0 else not status


cdef int op_field_deadline(Keyspace keys, Slice key, Slice field, int64_t* deadline_ms) noexcept nogil:
    cdef int status = load_field(keys, key, field)
    deadline_ms[0] = _loaded_deadline(keys, field) if status > 0 else 0
    return <int>deadline_ms[0] if deadline_ms[0] < 0 else status


cdef int op_field_expire_at(Keyspace keys, Slice key, Slice field, int64_t deadline_ms, int bound=0) noexcept nogil:
    cdef int64_t current = 0
    cdef int status = op_field_deadline(keys, key, field, &current)
    if status <= 0 or (current == 0 and deadline_ms == 0):
        return status
    status = delta_begin(keys)
    if status == Status.OK:
        status = put_field_ttl(keys, field, deadline_ms, bound if keys.uses_merge_rules(key) else 0)
    if status == Status.OK:
        status = delta_end(keys)
    return status if status < 0 else 1


cdef int put_field_ttl(Keyspace keys, Slice field, int64_t deadline_ms, int bound=0) noexcept nogil:
    cdef uint8_t value[9]
    cdef Slice written = slice_of(value, 9 if bound else 8)
    cdef int found = keys.load_element(KIND_FIELD_TTL, field) if keys.head.field_deadline or deadline_ms else 0
    if found < 0 or not (found or deadline_ms):
        return found
    store_u64(value, <uint64_t>deadline_ms)
    value[8] = <uint8_t>bound
    return put_element(keys, KIND_FIELD_TTL, field, ELEMENT_WRITE if deadline_ms else 0, written, 0, True)


cdef int put_field_end(Keyspace keys, Slice field) noexcept nogil:
    cdef int64_t status = keys.load_element(KIND_MAP, field)
    if status > 0:
        status = _loaded_deadline(keys, field)
    if status > 0:
        status = put_element(keys, KIND_MAP, field, 0, empty_slice(), 0, True)
    return <int>status if status < 0 else put_field_ttl(keys, field, 0)


cdef int _has_ended(Keyspace keys, Slice field, bint creates) noexcept nogil:
    cdef int status = keys.load_element(KIND_MAP, field)
    if status < 0:
        return status
    if element_live(&keys.element):
        return _loaded_has_expired(keys, field)
    return keys.load_element(KIND_FIELD_TTL, field) if creates else 0


cdef int begin_fields(
    Keyspace keys, Slice key, const Slice* names, size_t count, size_t step, bint creates
) noexcept nogil:
    cdef int kind = keys.begin_as(key, KIND_MAP)
    cdef int status
    cdef size_t i
    for i in range(count):
        if kind < 0 or keys.expired or keys.head.field_deadline == 0:
            break
        status = _has_ended(keys, names[i * step], creates) if names[i * step].size <= <size_t>MAX_KEY else 0
        if status > 0:
            status = delta_begin(keys)
            if status == Status.OK:
                status = put_field_end(keys, names[i * step])
            if status == Status.OK:
                status = delta_end(keys)
            kind = keys.begin_as(key, KIND_MAP)
        if status < 0:
            return status
    return kind
