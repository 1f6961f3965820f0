"""Updates of field TTLs; see field_ttls.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.clock cimport Dot, vector_get
from everwrite.crdt.ttl.field_ends cimport field_end_origin, is_field_end
from everwrite.crdt.ttl.field_expiry cimport field_deadline, fields_due, next_indexed, walk_field_index
from everwrite.crdt.state cimport (
    KIND_FIELD_TTL, KIND_MAP, MAX_KEY, Element, Row, element_live, head_count, rows_insert, show_element,
)
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.lifetime_writes cimport has_other_writers
from everwrite.storage.walk cimport Walk, walk_free
from everwrite.util.coding cimport Slice, empty_slice, slice_of, store_u64
from everwrite.util.fixed_point cimport fixed_t, parse_fixed
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status

cdef enum:
    # Of one search for the TTLs of deleted fields: how many others it may pass, and the size of its change.
    ORPHAN_LOOKS_MIN = 8
    ORPHAN_LOOKS_MAX = 16384
    ORPHAN_BYTES_MAX = 1 << 20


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
        status = put_field_ttl(keys, field, deadline_ms, bound if keys.is_shared(key) else 0)
    status = status or delta_end(keys) or _remove_orphans(keys, key)
    return status if status < 0 else 1


cdef int put_field_removal(Keyspace keys, Slice field) noexcept nogil:
    cdef Element* element = &keys.element
    cdef Slice shown
    cdef fixed_t number
    cdef Row* own
    if show_element(element, keys.text, &shown) != 1 or not parse_fixed(shown, &number):
        return put_element(keys, KIND_MAP, field, 0, empty_slice(), 0, True) or put_field_ttl(keys, field, 0)
    # Concurrent increments survive, and must still expire. A floor at this update shows when all have arrived.
    cdef int64_t deadline = _loaded_deadline(keys, field)
    if deadline > 0:
        own = rows_insert(&element.rows, &element.row_count, &element.row_capacity, keys.own_origin)
        if own == NULL:
            return Status.ERR_MEMORY
        own.counter = keys.clock.last
    return <int>min(deadline, 0) or put_element(keys, KIND_MAP, field, 0, empty_slice(), 0, True)


cdef int _is_stably_deleted(Keyspace keys, Slice field) noexcept nogil:
    cdef int status = keys.load_element(KIND_MAP, field)
    cdef size_t i
    if status < 0 or element_live(&keys.element):
        return min(status, 0)
    for i in range(keys.element.row_count):
        if is_field_end(keys.element.rows[i].origin):
            continue
        if keys.element.rows[i].floor > vector_get(keys.background(), keys.element.rows[i].origin):
            return 0
    # A TTL can arrive before its field.
    status = keys.load_element(KIND_FIELD_TTL, field)
    for i in range(keys.element.size if status > 0 else 0):
        if keys.element.dots[i].dot.timestamp > vector_get(keys.background(), keys.element.dots[i].dot.origin):
            return 0
    return status


cdef int _remove_orphans(Keyspace keys, Slice key) noexcept nogil:
    """Remove the TTLs that deleted fields have left in the loaded key, once they are a third of its entries."""
    cdef uint64_t fields = head_count(&keys.head, KIND_MAP)
    cdef uint64_t looks = min(fields + ORPHAN_LOOKS_MIN, <uint64_t>ORPHAN_LOOKS_MAX)
    cdef bint begun = False
    cdef Walk walk
    cdef Slice name
    if head_count(&keys.head, KIND_FIELD_TTL) <= 2 * fields:
        return Status.OK
    # DEL dates its deletes by the tombstone.
    if keys.head.dot.timestamp > vector_get(keys.background(), keys.head.dot.origin):
        return Status.OK
    # A sample of the writes shares the cost of passing live fields.
    if hash64(slice_of(&keys.local_changes, sizeof(uint64_t)), 0) % (looks // 2):
        return Status.OK
    cdef int64_t status = walk_field_index(keys.lsm, key, keys.head.field_deadline, &walk) or keys.begin(key)
    while status >= 0 and looks and not (begun and keys.delta.size > ORPHAN_BYTES_MAX):
        if (status := next_indexed(keys.lsm, &walk, &name)) <= 0:
            break
        if (status := _is_stably_deleted(keys, name)) > 0:
            status, begun = (Status.OK if begun else delta_begin(keys)) or put_field_ttl(keys, name, 0), True
        else:
            looks -= 1
    walk_free(&walk, keys.lsm)
    return <int>min(status, 0) or (delta_end(keys) if begun else Status.OK)


cdef int put_field_ttl(Keyspace keys, Slice field, int64_t deadline_ms, int bound=0) noexcept nogil:
    cdef uint8_t value[9]
    cdef Slice written = slice_of(value, 9 if bound else 8)
    cdef int found = keys.load_element(KIND_FIELD_TTL, field) if keys.head.field_deadline or deadline_ms else 0
    if found < 0 or not (found or deadline_ms):
        return found
    store_u64(value, <uint64_t>deadline_ms)
    value[8] = <uint8_t>bound
    return put_element(keys, KIND_FIELD_TTL, field, ELEMENT_WRITE if deadline_ms else 0, written, 0, True)


cdef int _load_with_end_mark(Keyspace keys, Slice field) noexcept nogil:
    """Load a field that has a TTL, and add a row whose reset is the mark of its end. 1, or an error."""
    cdef Element* element = &keys.element
    cdef int status = keys.load_element(KIND_FIELD_TTL, field)
    if status < 0:
        return status
    cdef Dot ttl = element.dots[element.size - 1].dot
    if (status := keys.load_element(KIND_MAP, field)) < 0:
        return status
    cdef Row* mark = rows_insert(&element.rows, &element.row_count, &element.row_capacity, field_end_origin(ttl.origin))
    if mark == NULL:
        return Status.ERR_MEMORY
    mark.counter, mark.total = keys.clock.last, <int64_t>ttl.timestamp
    return 1


cdef int put_field_end(Keyspace keys, Slice field, bint is_stable) noexcept nogil:
    cdef int64_t status = keys.load_element(KIND_MAP, field)
    if status > 0:
        status = _loaded_deadline(keys, field)
    if status > 0 and not is_stable and has_other_writers(keys):
        status = _load_with_end_mark(keys, field)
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
            status = delta_begin(keys) or put_field_end(keys, names[i * step], False) or delta_end(keys)
            kind = keys.begin_as(key, KIND_MAP)
        if status < 0:
            return status
    return kind
