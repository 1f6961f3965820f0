"""Hiding and revealing the elements of ended lifetimes; see hidden_writes.pxd."""

from libc.stdint cimport int64_t, uint8_t

from everwrite.crdt.change cimport (
    ELEMENT_TOTAL, PART_ELEMENT, PART_FLOORS, PART_GUARD, Change, Part, part_next, put_clear, put_element_reset,
    put_floor_list, put_register_end,
)
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.join cimport join_rows, keep_total
from everwrite.crdt.kind_traits cimport TRAITS, element_name_fits
from everwrite.crdt.state cimport (
    CREATION_NAME, KIND_ENDED, KIND_HIDDEN, KIND_LAST, KIND_SET, KIND_STRING, Element, ElementDot, Head, Row,
    element_add_dot, element_clear, element_decode, element_encode, element_free, element_has_increments,
    element_init, element_live, head_count, head_find, rows_find,
)
from everwrite.crdt.ttl.lifetimes cimport is_hidden_total, is_hidden_write
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.data_type cimport DataType
from everwrite.keys.deltas cimport put_element
from everwrite.keys.elements cimport merge_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, load_u64_big, put_bytes, put_u8,
    reader_of, slice_equal, slice_of,
)
from everwrite.util.status cimport Status

cdef enum:
    NAMED_REMOVALS_BYTES = 64 << 10


cdef inline bint _can_hide(int kind) noexcept nogil:
    return KIND_SET <= kind <= KIND_LAST and kind not in (KIND_ENDED, KIND_HIDDEN)


cdef class HiddenPart(DataType):
    """The row of KIND_HIDDEN in the table of kinds."""

    part_of, traits = KIND_STRING, "counters"

    cdef bint name_fits(self, Slice name) noexcept nogil:
        return name.size and _can_hide(name.data[0]) and element_name_fits(name.data[0], _own_name(name))

    cdef bint is_item(self, Slice name) noexcept nogil:
        return False

    cdef int64_t footprint(self, const Element* element, Slice name) noexcept nogil:
        return 1


cdef class EndedStatePart(DataType):
    """The row of KIND_ENDED, whose elements release 0.6 has written. They are never read, and compaction drops them."""

    part_of = KIND_STRING

    cdef bint counts(self, Slice name) noexcept nogil:
        return False

    cdef bint is_item(self, Slice name) noexcept nogil:
        return False


cdef struct Splitter:
    # Copies of one element, because storing a side moves the bytes of the other.
    Buffer name             # in KIND_HIDDEN
    Buffer shown            # both sides as they were stored
    Buffer hidden
    Element whole


cdef inline Slice _own_name(Slice hidden_name) noexcept nogil:
    return slice_of(hidden_name.data + 1, hidden_name.size - 1)


cdef inline Dot _lifetime_dot(Slice hidden_name, const ElementDot* write) noexcept nogil:
    """The dot by which a write belongs to a lifetime. An amount goes with its bounded counter's creation."""
    if TRAITS[hidden_name.data[0]].rights and hidden_name.size > CREATION_NAME:
        return Dot(load_u64_big(hidden_name.data + 1), load_u64_big(hidden_name.data + 9))
    return write.dot


cdef void _splitter_init(Splitter* splitter) noexcept nogil:
    buffer_init(&splitter.name)
    buffer_init(&splitter.shown)
    buffer_init(&splitter.hidden)
    element_init(&splitter.whole)


cdef void _splitter_free(Splitter* splitter) noexcept nogil:
    buffer_free(&splitter.name)
    buffer_free(&splitter.shown)
    buffer_free(&splitter.hidden)
    element_free(&splitter.whole)


cdef int _add_row(Element* element, const Row* row) noexcept nogil:
    """Add a row of one side. An origin's earlier total may lie on the other side than its current one."""
    cdef Row* held = <Row*>rows_find(element.rows, element.row_count, row.origin)
    if held == NULL or not held.counter > held.floor > row.counter > row.floor:
        return min(join_rows(&element.rows, &element.row_count, &element.row_capacity, row, 1), 0)
    if (held := keep_total(&element.rows, &element.row_count, &element.row_capacity, held)) == NULL:
        return Status.ERR_MEMORY
    held[0] = row[0]
    held.is_hidden = False
    return Status.OK


cdef int add_side(Element* whole, const Element* side) noexcept nogil:
    cdef int status = Status.OK
    cdef size_t i
    for i in range(side.size):
        status = status or element_add_dot(whole, side.dots[i].dot, side.dots[i].value, side.dots[i].yields)
    for i in range(side.row_count):
        status = status or _add_row(whole, &side.rows[i])
    return status


cdef int _gather_side(Keyspace keys, int kind, Slice name, Buffer* stored, Element* whole) noexcept nogil:
    """Copy an element to `stored`, and add its writes and rows to `whole`."""
    cdef Element* side = &keys.element
    cdef int status = keys.load_element(kind, name)
    if status == 0:
        element_clear(side)
    stored.size = 0
    status = min(status, 0) or element_encode(side, stored) or element_decode(side, buffer_slice(stored))
    return status or add_side(whole, side)


cdef int _store_side(Keyspace keys, const Splitter* splitter, const Head* rule, bint hidden) noexcept nogil:
    cdef Slice name = buffer_slice(&splitter.name)
    cdef int kind = name.data[0], status = Status.OK
    cdef Element* side = &keys.their_element
    cdef const ElementDot* write
    cdef const Row* row
    cdef size_t i
    element_clear(side)
    for i in range(splitter.whole.size):
        write = &splitter.whole.dots[i]
        if (rule != NULL and is_hidden_write(rule, _lifetime_dot(name, write))) == hidden:
            status = status or element_add_dot(side, write.dot, write.value, write.yields)
    for i in range(splitter.whole.row_count):
        row = &splitter.whole.rows[i]
        if (rule != NULL and is_hidden_total(rule, splitter.whole.rows, splitter.whole.row_count, row)) == hidden:
            status = status or _add_row(side, row)
    keys.encoded.size = 0
    status = status or element_encode(side, &keys.encoded)
    cdef Slice stored = buffer_slice(&splitter.hidden if hidden else &splitter.shown)
    if status or slice_equal(buffer_slice(&keys.encoded), stored):
        return status
    kind, name = (<int>KIND_HIDDEN, name) if hidden else (kind, _own_name(name))
    if (status := keys.load_element(kind, name)) >= 0:
        notes, keys.notes.wanted = keys.notes.wanted, False     # a move is no conflict
        status, keys.notes.wanted = merge_element(keys, kind, status == 1, NULL), notes
    return min(status, 0)


cdef int _split_element(Keyspace keys, Splitter* splitter, int kind, Slice name, const Head* rule) noexcept nogil:
    """Put each write of an element on its side."""
    splitter.name.size = 0
    if put_u8(&splitter.name, <uint8_t>kind) or put_bytes(&splitter.name, name.data, name.size):
        return Status.ERR_MEMORY
    name = buffer_slice(&splitter.name)
    element_clear(&splitter.whole)
    cdef int status = _gather_side(keys, kind, _own_name(name), &splitter.shown, &splitter.whole)
    status = status or _gather_side(keys, KIND_HIDDEN, name, &splitter.hidden, &splitter.whole)
    return status or _store_side(keys, splitter, rule, True) or _store_side(keys, splitter, rule, False)


cdef int _split_kind(Keyspace keys, int kind, const Head* rule) noexcept nogil:
    cdef Splitter splitter
    cdef Walk walk
    cdef Slice name
    if head_find(&keys.head, kind) == NULL:
        return Status.OK
    _splitter_init(&splitter)
    cdef int status = keys.walk_elements(kind, &walk)
    while status >= 0 and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        if kind == KIND_HIDDEN:
            status = _split_element(keys, &splitter, name.data[0], _own_name(name), rule)
        else:
            status = _split_element(keys, &splitter, kind, name, rule)
    walk_free(&walk, keys.lsm)
    _splitter_free(&splitter)
    return status


cdef int hide_writes(Keyspace keys, const Head* rule) noexcept nogil:
    cdef int kind, status = Status.OK
    for kind in range(KIND_SET, KIND_LAST + 1 if rule.lifetime.first_ended else KIND_SET):
        if _can_hide(kind):
            status = status or _split_kind(keys, kind, rule)
    return status


cdef int reveal_writes(Keyspace keys, const Head* rule) noexcept nogil:
    return _split_kind(keys, KIND_HIDDEN, rule)


cdef int split_named(Keyspace keys, const Change* change, const Head* rule, bint only_joined) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Splitter splitter
    cdef Part part
    cdef int status = Status.OK
    _splitter_init(&splitter)
    while status == Status.OK and part_next(&r, &part) == 1:
        if part.tag != PART_ELEMENT:
            continue
        if part.dot_count or part.floor_count or part.flags & ELEMENT_TOTAL or not only_joined:
            status = _split_element(keys, &splitter, part.kind, part.name, rule)
    _splitter_free(&splitter)
    return status


cdef int put_hidden_string(Keyspace keys, bint with_register) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef Row row
    cdef size_t i
    cdef int status = put_register_end(&keys.delta, head) if with_register and head.hides_register else Status.OK
    for i in range(head.size):
        if head.rows[i].is_hidden:
            row = head.rows[i]
            row.is_hidden = False
            status = status or put_u8(&keys.delta, PART_FLOORS) or put_floor_list(&keys.delta, &row, 1)
    return status


cdef bint _keep_cut_writes(const Head* head, Element* element, Slice name) noexcept nogil:
    """Leave in a hidden element only the writes and live totals before their run's cut. Returns whether any is."""
    cdef size_t i, kept = 0
    for i in range(element.size):
        if is_hidden_write(head, _lifetime_dot(name, &element.dots[i])):
            element.dots[kept] = element.dots[i]
            kept += 1
    element.size = kept
    for i in range(element.row_count):
        element.rows[i].is_hidden = not is_hidden_total(head, element.rows, element.row_count, &element.rows[i])
    return element_live(element)


cdef int _put_hidden_elements(Keyspace keys, bint by_name) noexcept nogil:
    cdef size_t bytes_max = keys.delta.size + NAMED_REMOVALS_BYTES
    cdef Walk walk
    cdef Slice name
    if not head_count(&keys.head, KIND_HIDDEN):
        return 0
    cdef int status = keys.walk_elements(KIND_HIDDEN, &walk)
    walk.now_ms = live_elements_view(KIND_HIDDEN)
    while status >= 0 and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        if by_name and keys.delta.size > bytes_max:
            break
        status = walk_element(&walk, keys.lsm, &keys.element)
        if status == Status.OK and by_name and _keep_cut_writes(&keys.head, &keys.element, name):
            status = put_element(keys, name.data[0], _own_name(name), 0, empty_slice(), 0, True)
        elif status == Status.OK and not by_name and element_has_increments(&keys.element):
            status = put_element_reset(&keys.delta, name.data[0], _own_name(name), &keys.element)
    walk_free(&walk, keys.lsm)
    return status


cdef inline int _spare_own_writes(Keyspace keys) noexcept nogil:
    """A guard without dots. The removals behind it leave what the change itself has written."""
    return put_u8(&keys.delta, PART_GUARD) or put_u8(&keys.delta, 0)


cdef int put_cut_elements(Keyspace keys, bint follows_writes) noexcept nogil:
    return (_spare_own_writes(keys) if follows_writes else Status.OK) or _put_hidden_elements(keys, True)


cdef int put_hidden_removals(Keyspace keys, bint with_register) noexcept nogil:
    cdef int status = put_hidden_string(keys, with_register)
    if status or not head_count(&keys.head, KIND_HIDDEN):
        return status
    status = _spare_own_writes(keys) or _put_hidden_elements(keys, False)
    return status or put_clear(&keys.delta, 1 << KIND_HIDDEN, &keys.head, keys.background())
