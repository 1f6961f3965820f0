"""Storing the large states of ended lifetimes; see ended_states.pxd."""

from libc.stdint cimport uint8_t

from everwrite.crdt.change cimport PART_ELEMENT_STATE, PART_LIFETIMES, Change, Part, dot_at, part_next, put_dot
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.state cimport (
    ELEMENT_KINDS, KIND_ENDED, KIND_STRING, Head, element_add_dot, element_clear, element_decode, element_encode,
    element_key, head_collection,
)
from everwrite.crdt.ttl.lifetimes cimport LifetimeEnd, ends_of_record, next_lifetime_end
from everwrite.keys.data_type cimport DataType
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, reader_of, slice_equal, slice_of,
    store_u64,
)
from everwrite.util.status cimport Status

cdef enum:
    END_NAME_BYTES = 16


cdef class EndedStatePart(DataType):
    """The row of KIND_ENDED in the table of kinds."""

    part_of = KIND_STRING       # which lies in the head, as the lifetime record does
    traits = "recent"

    cdef bint name_fits(self, Slice name) noexcept nogil:
        return name.size == END_NAME_BYTES

    cdef bint counts(self, Slice name) noexcept nogil:
        return False

    cdef bint is_item(self, Slice name) noexcept nogil:
        return False


cdef inline Reader _recorded_ends(const Head* head) noexcept nogil:
    return reader_of(buffer_slice(&head.lifetimes.ends) if head.has_lifetimes else empty_slice())


cdef bint _next_end_apart(Reader* ends, LifetimeEnd* end) noexcept nogil:
    while next_lifetime_end(ends, end):
        if end.is_apart:
            return True
    return False


cdef bint has_ends_apart(const Head* head) noexcept nogil:
    cdef Reader ends = _recorded_ends(head)
    cdef LifetimeEnd end
    return _next_end_apart(&ends, &end)


cdef int list_ends_apart(const Head* head, Buffer* dots) noexcept nogil:
    cdef Reader ends = _recorded_ends(head)
    cdef LifetimeEnd end
    while _next_end_apart(&ends, &end):
        if put_dot(dots, end.dot):
            return Status.ERR_MEMORY
    return Status.OK


cdef bint _lists_end(Slice dots, Dot end) noexcept nogil:
    cdef size_t i
    for i in range(dots.size // sizeof(Dot)):
        if dot_compare(dot_at(dots.data, i), end) == 0:
            return True
    return False


cdef inline Slice _name_of_end(uint8_t* room, Dot end) noexcept nogil:
    store_u64(room, end.origin)
    store_u64(room + 8, end.timestamp)
    return slice_of(room, END_NAME_BYTES)


cdef inline int _aim_at_end(Keyspace keys, Dot end) noexcept nogil:
    cdef uint8_t room[END_NAME_BYTES]
    return element_key(&keys.element_key, keys.loaded_key(), KIND_ENDED, _name_of_end(room, end))


cdef int load_ended_state(Keyspace keys, Dot end, Slice* state) noexcept nogil:
    cdef uint8_t room[END_NAME_BYTES]
    cdef int status = keys.load_element(KIND_ENDED, _name_of_end(room, end))
    keys.name = empty_slice()
    state[0] = keys.element.dots[0].value if status > 0 and keys.element.size else empty_slice()
    return min(status, 0)


cdef int ended_state_in(Keyspace keys, const Change* change, Dot end, Slice* state) noexcept nogil:
    cdef uint8_t room[END_NAME_BYTES]
    cdef Slice name = _name_of_end(room, end)
    cdef Reader ends, parts = reader_of(change.parts)
    cdef LifetimeEnd given
    cdef Part part
    cdef int status = Status.OK
    state[0] = empty_slice()
    while state.size == 0 and status == Status.OK and part_next(&parts, &part) == 1:
        if part.tag == PART_LIFETIMES:
            ends = reader_of(ends_of_record(part.value))
            while next_lifetime_end(&ends, &given):
                if dot_compare(given.dot, end) == 0:
                    state[0] = given.state
        elif part.tag == PART_ELEMENT_STATE and not ELEMENT_KINDS >> part.kind & 1 and slice_equal(part.name, name):
            status = element_decode(&keys.their_element, part.value)
            if status == Status.OK and keys.their_element.size:
                state[0] = keys.their_element.dots[0].value
    return status


cdef int _store_ended_state(Keyspace keys, const Change* change, Dot end) noexcept nogil:
    cdef Slice state
    cdef Buffer stored
    cdef int status = ended_state_in(keys, change, end, &state)
    if status < 0 or state.size == 0:
        return status
    if head_collection(&keys.head, KIND_ENDED) == NULL:
        return Status.ERR_MEMORY
    buffer_init(&stored)
    element_clear(&keys.their_element)
    status = element_add_dot(&keys.their_element, end, state) or element_encode(&keys.their_element, &stored)
    status = status or _aim_at_end(keys, end) or keys.lsm.put(buffer_slice(&keys.element_key), buffer_slice(&stored))
    buffer_free(&stored)
    return status


cdef int follow_ends_apart(Keyspace keys, const Change* change, Slice before) noexcept nogil:
    cdef Buffer now
    cdef Dot end
    cdef size_t i
    buffer_init(&now)
    cdef int status = list_ends_apart(&keys.head, &now)
    for i in range(now.size // sizeof(Dot)):
        end = dot_at(now.data, i)
        if status >= 0 and not _lists_end(before, end):
            status = _store_ended_state(keys, change, end)
    for i in range(before.size // sizeof(Dot)):
        end = dot_at(before.data, i)
        if status >= 0 and not _lists_end(buffer_slice(&now), end):
            status = _aim_at_end(keys, end) or keys.lsm.remove(buffer_slice(&keys.element_key))
    buffer_free(&now)
    return min(status, 0)
