"""Updates of field TTLs; see field_ttls.pxd."""

from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.change cimport ELEMENT_WRITE, put_element_reset, put_total_reset
from everwrite.crdt.clock cimport vector_get
from everwrite.crdt.ttl.field_ends cimport (
    FIELD_CREATED, FIELD_CUT_ORIGIN, FIELD_RUN_FRACTION, field_birth, field_run_deadline, field_run_origin,
    is_field_end,
)
from everwrite.crdt.ttl.field_expiry cimport (
    FIELD_CONTINUES, FIELD_PERSISTS, FIELD_TTL_BYTES, FieldTtl, field_deadline, fields_due, next_indexed,
    resolve_field_ttl, walk_field_index,
)
from everwrite.crdt.ttl.lifetimes cimport timestamp_at
from everwrite.crdt.state cimport (
    DECIMAL_ROW, KIND_FIELD_TTL, KIND_MAP, MAX_KEY, Element, Row, element_live, head_count, head_find, row_live,
    rows_find, rows_insert, show_element,
)
from everwrite.keys.deltas cimport (
    Total, delta_begin, delta_begin_total, delta_end, put_element, put_element_total, put_removals,
)
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.lifetime_writes cimport may_share_lifetimes, shares_lifetimes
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


cdef int64_t loaded_field_deadline(Keyspace keys, Slice field) noexcept nogil:
    if keys.head.field_deadline == 0:
        return 0
    return field_deadline(keys.lsm, keys.loaded_key(), field, &keys.element)


cdef int _loaded_has_expired(Keyspace keys, Slice field) noexcept nogil:
    cdef int64_t deadline
    if keys.head.field_deadline == 0 or not fields_due(&keys.head, keys.field_time()):
        return 0
    deadline = loaded_field_deadline(keys, field)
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
    deadline_ms[0] = loaded_field_deadline(keys, field) if status > 0 else 0
    return <int>deadline_ms[0] if deadline_ms[0] < 0 else status


cdef int _put_mark(Keyspace keys, Slice field, uint64_t origin, uint64_t floor, int64_t deadline_ms) noexcept nogil:
    """A part with a cut, or with a run if there is an expiry time; see field_ends.pxd."""
    cdef Row mark
    memset(&mark, 0, sizeof(Row))
    mark.origin, mark.counter, mark.total = origin, floor, deadline_ms
    mark.fraction = DECIMAL_ROW | FIELD_RUN_FRACTION if deadline_ms else 0
    cdef Element marked = Element(NULL, 0, 0, &mark, 1, 1)
    return put_element_reset(&keys.delta, KIND_MAP, field, &marked)


cdef int _put_run(Keyspace keys, Slice field, int64_t deadline_ms) noexcept nogil:
    cdef Row row
    for row in keys.element.rows[: keys.element.row_count]:     # the run would reveal those that the cut hides
        if row.is_hidden and row.origin >> 16 == keys.own_origin >> 16:
            if put_total_reset(&keys.delta, KIND_MAP, field, row):
                return Status.ERR_MEMORY
    return _put_mark(keys, field, field_run_origin(keys.own_origin), keys.clock.last, deadline_ms or INT64_MAX)


cdef int _put_counting_run(Keyspace keys, Slice field, bint anew) noexcept nogil:
    if keys.expired or head_find(&keys.head, KIND_FIELD_TTL) == NULL or not shares_lifetimes(keys, keys.loaded_key()):
        return Status.OK
    cdef int64_t deadline = keys.load_element(KIND_MAP, field)
    if deadline <= 0 or (deadline := loaded_field_deadline(keys, field)) < 0:
        return <int>deadline
    cdef const Row* own = rows_find(keys.element.rows, keys.element.row_count, keys.own_origin)
    if not anew and own != NULL and field_run_deadline(&keys.element, own) == (deadline or INT64_MAX):
        return Status.OK
    return _put_run(keys, field, deadline)


cdef int increment_field(Keyspace keys, Slice field, Total total) noexcept nogil:
    cdef bint creates = keys.absent or not element_live(&keys.element)
    cdef int anew = max(total.anew, <int>(creates and shares_lifetimes(keys, keys.loaded_key())))
    cdef int64_t zero = FIELD_CREATED if creates and anew and may_share_lifetimes(keys, keys.loaded_key()) else 0
    return (
        delta_begin_total(keys, anew) or put_removals(keys, KIND_MAP)
        or put_element_total(keys, KIND_MAP, field, <int64_t>(<uint64_t>total.whole + zero), anew, zero, total.fraction)
        or _put_counting_run(keys, field, anew) or delta_end(keys)
    )


cdef int _put_ttl_write(Keyspace keys, Slice field, int64_t time_ms, int flags, uint64_t written) noexcept nogil:
    """A TTL in the form that merges with concurrent ones. `written` dates the field's value, or its creation."""
    cdef uint8_t value[FIELD_TTL_BYTES]
    cdef int status = keys.load_element(KIND_FIELD_TTL, field)
    if status < 0:
        return status
    cdef FieldTtl held = resolve_field_ttl(&keys.element)
    if (flags | held.flags) & FIELD_CONTINUES and held.basis >= written:
        flags, written = flags | FIELD_CONTINUES, held.basis
    store_u64(value, <uint64_t>time_ms)
    value[8] = <uint8_t>flags
    store_u64(&value[9], written)
    return put_element(keys, KIND_FIELD_TTL, field, ELEMENT_WRITE, slice_of(value, FIELD_TTL_BYTES), 0, True)


cdef int _put_shared_ttl(Keyspace keys, Slice field, int64_t deadline_ms, int64_t current_ms) noexcept nogil:
    """Give the loaded field a TTL, or none."""
    cdef const Element* element = &keys.element
    cdef uint64_t written = field_birth(element, True).timestamp
    cdef int flags = FIELD_PERSISTS * (not deadline_ms) | FIELD_CONTINUES * (element.size == 0)
    cdef bint has_counted = False
    cdef size_t i
    for i in range(element.row_count):
        has_counted |= row_live(&element.rows[i]) and element.rows[i].origin >> 16 == keys.own_origin >> 16
    cdef int status = _put_run(keys, field, deadline_ms) if has_counted else Status.OK
    return status or _put_ttl_write(keys, field, deadline_ms or current_ms, flags, written)


cdef int put_kept_field_ttl(Keyspace keys, Slice field, int64_t deadline_ms) noexcept nogil:
    if deadline_ms and may_share_lifetimes(keys, keys.loaded_key()):
        return _put_ttl_write(keys, field, deadline_ms, FIELD_CONTINUES, keys.clock.last)
    return put_field_ttl(keys, field, deadline_ms)


cdef int op_field_expire_at(Keyspace keys, Slice key, Slice field, int64_t deadline_ms, int bound=0) noexcept nogil:
    cdef int64_t current = 0
    cdef int status = op_field_deadline(keys, key, field, &current)
    if status <= 0 or (current == 0 and deadline_ms == 0):
        return status
    status = delta_begin(keys)
    if may_share_lifetimes(keys, keys.loaded_key()):
        status = status or _put_shared_ttl(keys, field, deadline_ms, current)
    else:
        status = status or put_field_ttl(keys, field, deadline_ms, bound if keys.is_shared(key) else 0)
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
    cdef int64_t deadline = loaded_field_deadline(keys, field)
    if deadline > 0:
        own = rows_insert(&element.rows, &element.row_count, &element.row_capacity, keys.own_origin)
        if own == NULL:
            return Status.ERR_MEMORY
        own.counter, own.is_hidden = keys.clock.last, False
    cdef int status = <int>min(deadline, 0) or put_element(keys, KIND_MAP, field, 0, empty_slice(), 0, True)
    if status or deadline or (status := keys.load_element(KIND_FIELD_TTL, field)) <= 0:
        return status
    # A TTL that the field's birth has outdated would apply to those increments.
    if resolve_field_ttl(element).flags & FIELD_PERSISTS or not may_share_lifetimes(keys, keys.loaded_key()):
        return Status.OK
    return _put_ttl_write(keys, field, keys.clock.now_ms(), FIELD_PERSISTS | FIELD_CONTINUES, 0)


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


cdef int _put_outdated_end(Keyspace keys, Slice field) noexcept nogil:
    """Remove the older value that the TTL was meant for. It would show once the newer one's lifetime has ended."""
    cdef int status = keys.load_element(KIND_FIELD_TTL, field)
    cdef FieldTtl ttl = resolve_field_ttl(&keys.element)
    cdef size_t i
    if status <= 0 or ttl.flags & FIELD_PERSISTS or (status := keys.load_element(KIND_MAP, field)) <= 0:
        return min(status, 0)
    for i in range(keys.element.size - 1):
        if keys.element.dots[i].dot.timestamp == ttl.basis:
            keys.element.dots[0], keys.element.size, keys.element.row_count = keys.element.dots[i], 1, 0
            return put_element(keys, KIND_MAP, field, 0, empty_slice(), 0, True)
    return Status.OK


cdef int _put_value_end(Keyspace keys, Slice field, bint is_stable) noexcept nogil:
    cdef int64_t deadline = keys.load_element(KIND_MAP, field)
    if deadline > 0:
        deadline = loaded_field_deadline(keys, field)
    cdef int status = <int>min(deadline, 0)
    if deadline == 0 and keys.element.size > 1:
        status = _put_outdated_end(keys, field)
    elif deadline > 0:
        status = put_element(keys, KIND_MAP, field, 0, empty_slice(), 0, True)
        if not is_stable and shares_lifetimes(keys, keys.loaded_key()):
            status = status or _put_mark(keys, field, FIELD_CUT_ORIGIN, timestamp_at(deadline), 0)
    return status


cdef int put_field_end(Keyspace keys, Slice field, bint is_stable) noexcept nogil:
    return _put_value_end(keys, field, is_stable) or put_field_ttl(keys, field, 0)


cdef int _put_restart(Keyspace keys, Slice field) noexcept nogil:
    """As an HPERSIST, so that the new counter's increments carry runs whether or not a compaction has run."""
    cdef int status = _put_value_end(keys, field, False)
    return status or _put_ttl_write(keys, field, keys.clock.now_ms(), FIELD_PERSISTS | FIELD_CONTINUES, 0)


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
            if creates and may_share_lifetimes(keys, key):
                status = delta_begin(keys) or _put_restart(keys, names[i * step]) or delta_end(keys)
            else:
                status = delta_begin(keys) or put_field_end(keys, names[i * step], False) or delta_end(keys)
            kind = keys.begin_as(key, KIND_MAP)
        if status < 0:
            return status
    return kind
