"""Hiding and revealing the elements of ended lifetimes; see hidden_writes.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.change cimport (
    ELEMENT_TOTAL, PART_ELEMENT, PART_FLOORS, Change, Part, part_next, put_clear, put_element_reset, put_floor_list,
    put_register_end,
)
from everwrite.crdt.clock cimport Dot, Vector, vector_free, vector_init, vector_raise
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.join cimport join_rows, keep_total
from everwrite.crdt.kind_traits cimport TRAITS, element_name_fits
from everwrite.crdt.state cimport (
    CREATION_NAME, KIND_ENDED, KIND_HIDDEN, KIND_LAST, KIND_SET, KIND_STRING, ContextWalk, Element, ElementDot, Head,
    Row, context_next, context_walk, earlier_total, element_add_dot, element_clear, element_decode, element_encode,
    element_free, element_has_increments, element_init, head_count, head_find, head_is_fold, head_live_kinds, rows_find,
)
from everwrite.crdt.ttl.lifetimes cimport outlasted_upto
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.data_type cimport DataType
from everwrite.keys.elements cimport merge_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, load_u64_big, put_bytes, put_u8, reader_of,
    slice_equal, slice_of,
)
from everwrite.util.status cimport Status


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
    if held == NULL or earlier_total(element.rows, element.row_count, held) != NULL or not (
        held.counter > held.floor > row.counter > row.floor
    ):
        return min(join_rows(&element.rows, &element.row_count, &element.row_capacity, row, 1), 0)
    if (held := keep_total(&element.rows, &element.row_count, &element.row_capacity, held)) == NULL:
        return Status.ERR_MEMORY
    held[0] = row[0]
    held.is_hidden = False
    return Status.OK


cdef int _add_floor_of_earlier(Element* shown, const Row* hidden) noexcept nogil:
    """A state brings the resets of a hidden earlier total to the shown side, where the current one would drop them."""
    cdef Row* row = keep_total(&shown.rows, &shown.row_count, &shown.row_capacity, &shown.rows[shown.row_count - 1])
    if row == NULL:
        return Status.ERR_MEMORY
    row[0] = hidden[0]
    row.counter, row.floor, row.is_hidden = 0, max(hidden.floor, 1), False
    return Status.OK


cdef int _gather_side(Keyspace keys, int kind, Slice name, Buffer* stored, Element* whole) noexcept nogil:
    """Copy an element to `stored`, and add its writes and rows to `whole`."""
    cdef Element* side = &keys.element
    cdef size_t i
    cdef int status = keys.load_element(kind, name)
    if status == 0:
        element_clear(side)
    stored.size = 0
    status = min(status, 0) or element_encode(side, stored) or element_decode(side, buffer_slice(stored))
    for i in range(side.size):
        status = status or element_add_dot(whole, side.dots[i].dot, side.dots[i].value, side.dots[i].yields)
    if kind != KIND_HIDDEN:
        status = status or join_rows(&whole.rows, &whole.row_count, &whole.row_capacity, side.rows, side.row_count)
        return min(status, 0)
    for i in range(side.row_count):
        status = status or _add_row(whole, &side.rows[i])
    return status


cdef int _store_side(Keyspace keys, const Splitter* splitter, uint64_t cut, bint hidden) noexcept nogil:
    cdef Slice name = buffer_slice(&splitter.name)
    cdef int kind = name.data[0], status = Status.OK
    cdef Element* side = &keys.their_element
    cdef const ElementDot* write
    cdef const Row* row
    cdef uint64_t timestamp
    cdef size_t i
    element_clear(side)
    for i in range(splitter.whole.size):
        write, timestamp = &splitter.whole.dots[i], splitter.whole.dots[i].dot.timestamp
        if TRAITS[kind].rights and name.size > CREATION_NAME:
            timestamp = load_u64_big(name.data + 9)     # an amount goes with the counter's creation
        if (timestamp < cut) == hidden:
            status = status or element_add_dot(side, write.dot, write.value, write.yields)
    for i in range(splitter.whole.row_count):
        row = &splitter.whole.rows[i]
        if (row.floor < row.counter < cut) == hidden:
            status = status or _add_row(side, row)
        elif not hidden and side.row_count and side.rows[side.row_count - 1].origin == row.origin:
            status = status or _add_floor_of_earlier(side, row)
    keys.encoded.size = 0
    status = status or element_encode(side, &keys.encoded)
    cdef Slice stored = buffer_slice(&splitter.hidden if hidden else &splitter.shown)
    if status or slice_equal(buffer_slice(&keys.encoded), stored):
        return status
    kind, name = (<int>KIND_HIDDEN, name) if hidden else (kind, _own_name(name))
    status = keys.load_element(kind, name)
    return status if status < 0 else min(merge_element(keys, kind, status == 1, NULL), 0)


cdef int _split_element(Keyspace keys, Splitter* splitter, int kind, Slice name, uint64_t cut) noexcept nogil:
    """Put each write of an element on its side of the cut."""
    splitter.name.size = 0
    if put_u8(&splitter.name, <uint8_t>kind) or put_bytes(&splitter.name, name.data, name.size):
        return Status.ERR_MEMORY
    name = buffer_slice(&splitter.name)
    element_clear(&splitter.whole)
    return (
        _gather_side(keys, kind, _own_name(name), &splitter.shown, &splitter.whole)
        or _gather_side(keys, KIND_HIDDEN, name, &splitter.hidden, &splitter.whole)
        or _store_side(keys, splitter, cut, True) or _store_side(keys, splitter, cut, False)
    )


cdef int _split_kind(Keyspace keys, int kind, uint64_t cut) noexcept nogil:
    cdef Splitter splitter
    cdef Walk walk
    cdef Slice name
    if head_find(&keys.head, kind) == NULL:
        return Status.OK
    _splitter_init(&splitter)
    cdef int status = keys.walk_elements(kind, &walk)
    while status >= 0 and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        if kind == KIND_HIDDEN:
            status = _split_element(keys, &splitter, name.data[0], _own_name(name), cut)
        else:
            status = _split_element(keys, &splitter, kind, name, cut)
    walk_free(&walk, keys.lsm)
    _splitter_free(&splitter)
    return status


cdef int hide_writes(Keyspace keys, uint64_t cut) noexcept nogil:
    cdef int kind, status = Status.OK
    for kind in range(KIND_SET, KIND_LAST + 1 if cut and keys.head.collection_count else KIND_SET):
        if _can_hide(kind):
            status = status or _split_kind(keys, kind, cut)
    return status


cdef int reveal_writes(Keyspace keys, uint64_t cut) noexcept nogil:
    return _split_kind(keys, KIND_HIDDEN, cut)


cdef int split_named(Keyspace keys, const Change* change, uint64_t cut, bint only_joined) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Splitter splitter
    cdef Part part
    cdef int status = Status.OK
    _splitter_init(&splitter)
    while status == Status.OK and part_next(&r, &part) == 1:
        if part.tag != PART_ELEMENT:
            continue
        if part.dot_count or part.floor_count or part.flags & ELEMENT_TOTAL or not only_joined:
            status = _split_element(keys, &splitter, part.kind, part.name, cut)
    _splitter_free(&splitter)
    return status


cdef int align_with_state(Keyspace keys) noexcept nogil:
    cdef uint64_t cut = keys.theirs.lifetime.cut
    if cut < keys.head.lifetime.cut:
        return reveal_writes(keys, cut)
    return hide_writes(keys, cut) if cut > keys.head.lifetime.cut and head_count(&keys.theirs, KIND_HIDDEN) else 0


cdef inline bint _is_ended_total(const Head* head, const Row* row, uint64_t upto) noexcept nogil:
    return row.floor < row.counter <= (upto or outlasted_upto(head, row.origin))


cdef int _put_resets(Keyspace keys, int mask, uint64_t upto) noexcept nogil:
    """The floors of the string and of these kinds, for the increments up to a timestamp; 0: for the outlasted ones."""
    cdef Element* element = &keys.element
    cdef Walk walk
    cdef Slice name
    cdef Row row
    cdef size_t i
    cdef int kind, status = Status.OK
    for i in range(keys.head.size):
        row = keys.head.rows[i]
        row.is_hidden = False
        if _is_ended_total(&keys.head, &row, upto):
            status = status or put_u8(&keys.delta, PART_FLOORS) or put_floor_list(&keys.delta, &row, 1)
    for kind in range(KIND_SET, KIND_LAST + 1):
        if status or not (mask >> kind & 1 and TRAITS[kind].counters):
            continue
        status = keys.walk_elements(kind, &walk)
        walk.now_ms = live_elements_view(kind)
        while status >= 0 and (status := walk_next(&walk, keys.lsm, &name)) > 0:
            status = walk_element(&walk, keys.lsm, element)
            for i in range(element.row_count):
                element.rows[i].is_hidden = not _is_ended_total(&keys.head, &element.rows[i], upto)
            if status or not element_has_increments(element):
                continue
            if kind == KIND_HIDDEN:
                status = put_element_reset(&keys.delta, name.data[0], _own_name(name), element)
            else:
                status = put_element_reset(&keys.delta, kind, name, element)
        walk_free(&walk, keys.lsm)
    return status


cdef int put_hidden_removals(Keyspace keys) noexcept nogil:
    cdef uint64_t upto = keys.head.lifetime.cut - 1
    cdef int mask = 1 << KIND_HIDDEN if head_count(&keys.head, KIND_HIDDEN) else 0
    cdef int status = _put_resets(keys, mask, upto)
    return status if status or not mask else put_clear(&keys.delta, mask, &keys.head, keys.background(), upto)


cdef int put_outlasted_removals(Keyspace keys) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef int mask = head_live_kinds(head), status = _put_resets(keys, mask, 0)
    cdef ContextWalk walk = context_walk(head, keys.background())
    cdef Vector ended
    cdef Head nothing
    cdef Dot seen
    cdef uint64_t upto
    memset(&nothing, 0, sizeof(Head))
    vector_init(&ended)
    while context_next(&walk, &seen):
        if upto := min(seen.timestamp, outlasted_upto(head, seen.origin)):
            status = status or min(vector_raise(&ended, seen.origin, upto), 0)
    # A fold may include bits that stay.
    if head.has_register and not (head.tombstone or head_is_fold(head)):
        if head.dot.timestamp <= outlasted_upto(head, head.dot.origin):
            status = status or put_register_end(&keys.delta, head)
    status = status if status or not mask else put_clear(&keys.delta, mask, &nothing, &ended)
    vector_free(&ended)
    return status
