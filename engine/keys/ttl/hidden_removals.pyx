"""Removing the writes of ended lifetimes; see hidden_removals.pxd."""

from libc.stdint cimport uint8_t

from everwrite.crdt.change cimport (
    PART_FLOORS, PART_GUARD, put_clear, put_element_reset, put_floor_list, put_register_end, put_total_reset,
)
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    ARCHIVED_RUN, EMPTY_TAG, HIDDEN_WRITE, KIND_HIDDEN, KIND_STRING, TAG_AT, Element, Head, Row, element_has_increments,
    head_count, rows_find, total_count,
)
from everwrite.crdt.ttl.lifetimes cimport is_hidden_total, is_hidden_write, next_boundary
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.deltas cimport put_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.hidden_elements cimport next_hidden, place_of, seek_hidden
from everwrite.keys.ttl.hidden_writes cimport lifetime_dot
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport Slice, buffer_slice, empty_slice, put_bytes, put_u8, slice_of
from everwrite.util.status cimport Status


cdef int put_hidden_string(Keyspace keys, bint with_register, bint spares) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef Row row
    cdef int status = put_register_end(&keys.delta, head) if with_register and head.hides_register else Status.OK
    for row in head.rows[: head.size]:
        if row.is_hidden:
            row.is_hidden = False
            status = status or put_u8(&keys.delta, PART_FLOORS) or put_floor_list(&keys.delta, &row, 1, spares)
    return status


cdef int put_surplus_total(Keyspace keys, int kind, Slice name) noexcept nogil:
    cdef const Row* rows = keys.head.rows
    cdef size_t size = keys.head.size
    cdef int status
    if kind != KIND_STRING:
        keys.encoded.size = 0
        status = put_u8(&keys.encoded, <uint8_t>kind) or put_bytes(&keys.encoded, name.data, name.size)
        if (status := status or keys.load_element(KIND_HIDDEN, buffer_slice(&keys.encoded))) <= 0:
            return status
        rows, size = keys.element.rows, keys.element.row_count
    cdef const Row* own = rows_find(rows, size, keys.own_origin)
    if own == NULL or total_count(own, rows + size) < TOTALS_MAX or not is_hidden_total(&keys.head, &own[1]):
        return Status.OK
    return put_total_reset(&keys.delta, kind, name, own[1])


cdef int _put_cut_writes(Keyspace keys, Slice name) noexcept nogil:
    """Remove the writes and live totals of the loaded hidden side that lie before their run's cut."""
    cdef Slice own = slice_of(name.data + 1, name.size - 1)
    cdef Element* element = &keys.element
    cdef int status = Status.OK
    cdef size_t i, kept = 0
    for i in range(element.row_count):
        if is_hidden_total(&keys.head, &element.rows[i]):
            status = status or put_total_reset(&keys.delta, name.data[0], own, element.rows[i])
    for i in range(element.size):
        if is_hidden_write(&keys.head, lifetime_dot(name, element.dots[i].dot)):
            element.dots[kept] = element.dots[i]
            kept += 1
    element.size, element.row_count = kept, 0
    return status or (put_element(keys, name.data[0], own, 0, empty_slice(), 0, True) if kept else Status.OK)


cdef int _put_sides(Keyspace keys, size_t bytes_max) noexcept nogil:
    """Remove what is cut of the hidden sides, and return 1 if some remains. With `bytes_max` 0, reset all totals."""
    cdef Walk walk
    cdef Slice name, own
    cdef int status = keys.walk_elements(KIND_HIDDEN, &walk)
    walk.now_ms = live_elements_view(KIND_HIDDEN)
    while status >= 0 and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        if name.data[0] >= ARCHIVED_RUN or 0 < bytes_max < keys.delta.size:
            status = name.data[0] < ARCHIVED_RUN
            break
        status, own = walk_element(&walk, keys.lsm, &keys.element), slice_of(name.data + 1, name.size - 1)
        if status == Status.OK and bytes_max:
            status = _put_cut_writes(keys, name)
            # Merging the removal of a bounded counter's creation visits all elements that the change names.
            bytes_max = max(bytes_max - min(bytes_max, 512 * TRAITS[name.data[0]].rights * (keys.element.size != 0)), 1)
        elif status == Status.OK and element_has_increments(&keys.element):
            status = put_element_reset(&keys.delta, name.data[0], own, &keys.element)
    walk_free(&walk, keys.lsm)
    return status


cdef int put_cut_elements(Keyspace keys) noexcept nogil:
    cdef size_t limit = keys.delta.size + NAMED_REMOVALS_BYTES
    cdef Walk walk
    cdef Slice name, own
    cdef Dot place
    cdef int status = keys.walk_elements(KIND_HIDDEN, &walk) or seek_hidden(&walk, HIDDEN_WRITE, Dot(0, 0))
    while status >= 0 and (status := next_hidden(keys, &walk, HIDDEN_WRITE, &name)) > 0 and keys.delta.size <= limit:
        place, own = place_of(name), slice_of(name.data + TAG_AT + 1, name.size - TAG_AT - 1)
        if not is_hidden_write(&keys.head, place):
            status = seek_hidden(&walk, HIDDEN_WRITE, Dot(place.origin, next_boundary(&keys.head, place.timestamp)))
        elif name.data[TAG_AT] < EMPTY_TAG:
            status = walk_element(&walk, keys.lsm, &keys.element)
            status = status or put_element(keys, name.data[TAG_AT], own, 0, empty_slice(), 0, True)
    walk_free(&walk, keys.lsm)
    return status or _put_sides(keys, limit)


cdef int put_hidden_removals(Keyspace keys, bint with_register) noexcept nogil:
    cdef int status = put_hidden_string(keys, with_register, False)
    if status or not head_count(&keys.head, KIND_HIDDEN):
        return status
    # Behind a guard without dots, removals leave what the change itself has written.
    status = put_u8(&keys.delta, PART_GUARD) or put_u8(&keys.delta, 0) or _put_sides(keys, 0)
    return status or put_clear(&keys.delta, 1 << KIND_HIDDEN, &keys.head, keys.background())
