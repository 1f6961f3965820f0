"""The expiry times of fields; see field_expiry.pxd."""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint8_t

from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.element_cursor cimport find_element
from everwrite.crdt.state cimport (
    IF_GREATER, IF_LESS, KIND_FIELD_TTL, KIND_MAP, SPACE_FIELD_EXPIRY, Element, Head, collection_key,
    element_free, element_init, element_live,
)
from everwrite.crdt.ttl.field_ends cimport field_birth
from everwrite.storage.lsm cimport Lsm, Pin, pin_init, pin_release
from everwrite.storage.walk cimport Walk, walk_free, walk_init, walk_next
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, empty_slice, load_u64, load_u64_big, put_bytes, put_u8, slice_of,
)
from everwrite.util.status cimport Status, fault_corrupt


# An element that is read without disturbing the keyspace's loaded one.
cdef struct Lookup:
    Buffer entry
    Pin pin
    Element element


cdef int _look_up(Lookup* lookup, Lsm lsm, Slice key, Head* head, int kind, Slice name) noexcept nogil:
    """Fill `lookup`, whose element stays empty if there is no entry. `_release` is due even after an error."""
    buffer_init(&lookup.entry)
    pin_init(&lookup.pin)
    element_init(&lookup.element)
    return find_element(lsm, key, head, kind, name, &lookup.entry, &lookup.pin, &lookup.element)


cdef void _release(Lookup* lookup) noexcept nogil:
    buffer_free(&lookup.entry)
    pin_release(&lookup.pin)
    element_free(&lookup.element)


cdef FieldTtl resolve_field_ttl(const Element* ttl) noexcept nogil:
    cdef FieldTtl held = FieldTtl(0, 0, 0, 0), given
    cdef Slice value
    cdef int condition
    cdef size_t i
    for i in range(ttl.size):
        value = ttl.dots[i].value
        if value.size < 8:
            return FieldTtl(0, 0, 0, 0)
        # Another store may have sent any number.
        given.deadline, given.flags = max(<int64_t>load_u64(value.data), <int64_t>1), 0
        given.basis, given.origin = ttl.dots[i].dot.timestamp, ttl.dots[i].dot.origin
        condition = value.data[8] if i and value.size == 9 else 0
        if value.size == FIELD_TTL_BYTES:
            given.basis, given.flags, given.origin = load_u64(value.data + 9), value.data[8], UINT64_MAX
            if given.basis == held.basis or (given.flags if given.basis > held.basis else held.flags) & FIELD_CONTINUES:
                condition, given.basis, given.flags = IF_GREATER, max(given.basis, held.basis), given.flags | held.flags
            elif given.basis < held.basis:
                continue
        if condition and not (
            (condition == IF_GREATER and given.deadline > held.deadline)
            or (condition == IF_LESS and given.deadline < held.deadline)
        ):
            given.deadline = held.deadline
        held = given
    return held


cdef int64_t ttl_deadline(const Element* ttl) noexcept nogil:
    return resolve_field_ttl(ttl).deadline


cdef int64_t field_deadline(Lsm lsm, Slice key, Slice name, const Element* field) noexcept nogil:
    cdef Lookup lookup
    if not element_live(field):
        return 0
    cdef int status = _look_up(&lookup, lsm, key, NULL, KIND_FIELD_TTL, name)
    cdef FieldTtl ttl = resolve_field_ttl(&lookup.element) if status > 0 else FieldTtl(status, 0, 0, 0)
    _release(&lookup)
    if status > 0 and dot_compare(field_birth(field, False), Dot(ttl.origin, ttl.basis)) > 0:
        return 0
    return 0 if ttl.flags & FIELD_PERSISTS else ttl.deadline


cdef int64_t visible_until(Lsm lsm, Slice key, Slice name, const Element* field) noexcept nogil:
    return (field_deadline(lsm, key, name, field) or INT64_MAX) if element_live(field) else 0


cdef int64_t field_visible_until(Lsm lsm, Slice key, Head* head, Slice name) noexcept nogil:
    cdef Lookup field
    cdef int64_t status = _look_up(&field, lsm, key, head, KIND_MAP, name)
    if status > 0:
        status = visible_until(lsm, key, name, &field.element)
    _release(&field)
    return status


cdef int put_field_index_key(Buffer* into, Slice key, int64_t deadline, Slice name) noexcept nogil:
    cdef int failed = collection_key(into, SPACE_FIELD_EXPIRY, key)
    cdef int shift
    for shift in range(56, -8, -8):
        failed |= put_u8(into, <uint8_t>(deadline >> shift))
    return failed | put_bytes(into, name.data, name.size)


cdef int walk_field_index(Lsm lsm, Slice key, int64_t from_ms, Walk* walk) noexcept nogil:
    cdef int failed = walk_init(walk, lsm)
    failed |= collection_key(&walk.prefix, SPACE_FIELD_EXPIRY, key)
    failed |= put_field_index_key(&walk.edge, key, from_ms, empty_slice())
    return Status.ERR_MEMORY if failed else Status.OK


cdef int64_t next_indexed(Lsm lsm, Walk* walk, Slice* name) noexcept nogil:
    cdef Slice rest
    cdef int status = walk_next(walk, lsm, &rest)
    if status <= 0:
        return status
    if rest.size < 8 or <int64_t>load_u64_big(rest.data) <= 0:
        return fault_corrupt(b"key state", 0, b"an entry of the index of field TTLs is malformed")
    name[0] = slice_of(rest.data + 8, rest.size - 8)
    return <int64_t>load_u64_big(rest.data)


cdef int64_t first_indexed(Lsm lsm, Slice key, int64_t from_ms) noexcept nogil:
    cdef Walk walk
    cdef Slice name
    cdef int64_t found = walk_field_index(lsm, key, from_ms, &walk)
    if found == Status.OK:
        found = next_indexed(lsm, &walk, &name)
    walk_free(&walk, lsm)
    return found
