"""Hiding and revealing the elements of ended lifetimes; see hidden_writes.pxd."""

from libc.stdint cimport uint8_t
from libc.string cimport memset

from everwrite.crdt.change cimport ELEMENT_TOTAL, PART_ELEMENT, Change, Part, dot_at, part_next
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.join cimport Seen, add_total, has_dot, seen_covers
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    ARCHIVED_RUN, CREATION_NAME, EMPTY_TAG, HIDDEN_WRITE, KIND_HIDDEN, KIND_LAST, KIND_SET, TAG_AT, Element, ElementDot,
    Head, Row, element_add_dot, element_clear, element_decode, element_encode, element_free, head_find, rows_find,
)
from everwrite.crdt.ttl.lifetimes cimport is_hidden_total, is_hidden_write, next_boundary
from everwrite.keys.elements cimport merge_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.hidden_elements cimport can_hide, next_hidden, place_of, put_place, seek_hidden
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_slice, empty_slice, put_bytes, put_u8, reader_of, slice_equal, slice_of,
)
from everwrite.util.status cimport Status


cdef struct Splitter:
    const Head* rule
    const Seen* seen        # instead of a rule: hide the writes that it covers, and that `theirs` lacks
    Element theirs
    Buffer name             # of the hidden side
    Buffer lone_name
    # Copies of what was stored, because storing one of them moves the bytes of the others.
    Buffer shown
    Buffer hidden
    Buffer lone
    Element whole


cdef bint has_dependent_writes(int kind) noexcept nogil:
    return TRAITS[kind].rights or TRAITS[kind].nested


cdef Dot lifetime_dot(Slice side_name, Dot write) noexcept nogil:
    return place_of(side_name) if TRAITS[side_name.data[0]].rights and side_name.size > CREATION_NAME else write


cdef inline Slice _own_name(Slice side_name) noexcept nogil:
    return slice_of(side_name.data + 1, side_name.size - 1)


cdef void _splitter_init(Splitter* splitter, const Head* rule) noexcept nogil:
    memset(splitter, 0, sizeof(Splitter))
    splitter.rule = rule


cdef void _splitter_free(Splitter* splitter) noexcept nogil:
    buffer_free(&splitter.name)
    buffer_free(&splitter.lone_name)
    buffer_free(&splitter.shown)
    buffer_free(&splitter.hidden)
    buffer_free(&splitter.lone)
    element_free(&splitter.theirs)
    element_free(&splitter.whole)


cdef int add_side(Element* whole, const Element* side) noexcept nogil:
    cdef int status = Status.OK
    cdef size_t i
    for i in range(side.size):
        status = status or element_add_dot(whole, side.dots[i].dot, side.dots[i].value, side.dots[i].yields)
    for i in range(side.row_count):
        status = status or add_total(&whole.rows, &whole.row_count, &whole.row_capacity, &side.rows[i])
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


cdef int _replace(Keyspace keys, int kind, Slice name) noexcept nogil:
    """Store `their_element` as an element."""
    cdef int status = keys.load_element(kind, name)
    if status >= 0:
        notes, keys.notes.wanted = keys.notes.wanted, False     # a move is no conflict
        status, keys.notes.wanted = merge_element(keys, kind, status == 1, NULL), notes
    return min(status, 0)


cdef int _discard(Keyspace keys, Slice name) noexcept nogil:
    element_clear(&keys.their_element)
    return _replace(keys, KIND_HIDDEN, name)


cdef int _name_lone(Splitter* splitter, Dot place, int tag, Slice name) noexcept nogil:
    cdef Buffer* into = &splitter.lone_name
    into.size = 0
    return put_place(into, HIDDEN_WRITE, place) or put_u8(into, <uint8_t>tag) or put_bytes(into, name.data, name.size)


cdef int _store_lone(Keyspace keys, Splitter* splitter, int tag, ElementDot write) noexcept nogil:
    cdef Slice name = buffer_slice(&splitter.name)
    element_clear(&keys.their_element)
    cdef int status = _name_lone(splitter, lifetime_dot(name, write.dot), tag, _own_name(name))
    status = status or element_add_dot(&keys.their_element, write.dot, write.value, write.yields)
    return status or _replace(keys, KIND_HIDDEN, buffer_slice(&splitter.lone_name))


cdef bint _is_hidden(const Splitter* splitter, Dot write) noexcept nogil:
    if splitter.seen != NULL:
        return seen_covers(splitter.seen, write) and not has_dot(&splitter.theirs, write)
    return splitter.rule != NULL and is_hidden_write(splitter.rule, lifetime_dot(buffer_slice(&splitter.name), write))


cdef inline bint _is_hidden_row(const Splitter* splitter, const Row* row) noexcept nogil:
    return splitter.rule != NULL and is_hidden_total(splitter.rule, row)


cdef int _store_side(Keyspace keys, const Splitter* splitter, bint hidden) noexcept nogil:
    cdef Slice name = buffer_slice(&splitter.name)
    cdef int kind = name.data[0], status = Status.OK
    cdef Element* side = &keys.their_element
    cdef ElementDot write
    cdef Row row, first
    element_clear(side)
    for write in splitter.whole.dots[: splitter.whole.size if has_dependent_writes(kind) or not hidden else 0]:
        if _is_hidden(splitter, write.dot) == hidden:
            status = status or element_add_dot(side, write.dot, write.value, write.yields)
    for row in splitter.whole.rows[: splitter.whole.row_count]:
        if _is_hidden_row(splitter, &row) == hidden:
            # Each side has the origin's newest floor, so that an earlier total is never continued.
            first = rows_find(splitter.whole.rows, splitter.whole.row_count, row.origin)[0]
            first.counter = first.total = first.fraction = 0
            status = status or add_total(&side.rows, &side.row_count, &side.row_capacity, &first)
            status = status or add_total(&side.rows, &side.row_count, &side.row_capacity, &row)
    keys.encoded.size = 0
    status = status or element_encode(side, &keys.encoded)
    cdef Slice stored = buffer_slice(&splitter.hidden if hidden else &splitter.shown)
    if status or slice_equal(buffer_slice(&keys.encoded), stored):
        return status
    return _replace(keys, KIND_HIDDEN, name) if hidden else _replace(keys, kind, _own_name(name))


cdef int _store_lone_elements(Keyspace keys, Splitter* splitter) noexcept nogil:
    """The hidden writes, and the pointers to the hidden side."""
    cdef int kind = splitter.name.data[0], status = Status.OK
    cdef ElementDot write
    cdef const Row* row
    cdef size_t i
    for write in splitter.whole.dots[: splitter.whole.size]:
        if status or not _is_hidden(splitter, write.dot):
            continue
        write.value = empty_slice() if has_dependent_writes(kind) else write.value
        status = _store_lone(keys, splitter, kind | EMPTY_TAG * has_dependent_writes(kind), write)
    for i in range(splitter.whole.row_count):
        row = &splitter.whole.rows[i]
        if _is_hidden_row(splitter, row):
            write = ElementDot(Dot(row.origin, row.counter), empty_slice(), False)
            status = status or _store_lone(keys, splitter, kind | EMPTY_TAG, write)
    return status


cdef int _split_element(Keyspace keys, Splitter* splitter, int kind, Slice name, bint with_lone=False) noexcept nogil:
    """Put each write of an element where it belongs. `with_lone`: also the one that `lone_name` names."""
    splitter.name.size = 0
    if put_u8(&splitter.name, <uint8_t>kind) or put_bytes(&splitter.name, name.data, name.size):
        return Status.ERR_MEMORY
    name = buffer_slice(&splitter.name)
    element_clear(&splitter.whole)
    cdef int status = _gather_side(keys, kind, _own_name(name), &splitter.shown, &splitter.whole)
    status = status or _gather_side(keys, KIND_HIDDEN, name, &splitter.hidden, &splitter.whole)
    if with_lone:
        name = buffer_slice(&splitter.lone_name)
        status = status or _gather_side(keys, KIND_HIDDEN, name, &splitter.lone, &splitter.whole)
        status = status or _discard(keys, name)
    status = status or _store_lone_elements(keys, splitter)
    return status or _store_side(keys, splitter, True) or _store_side(keys, splitter, False)


cdef int _split_kinds(Keyspace keys, const Head* rule) noexcept nogil:
    """Walk the shown sides or, without a rule, the hidden ones."""
    cdef Splitter splitter
    cdef Walk walk
    cdef Slice name
    cdef int kind, walked, status = Status.OK
    _splitter_init(&splitter, rule)
    for kind in range(KIND_SET, KIND_LAST + 1):
        walked = KIND_HIDDEN if rule == NULL else kind
        if status or not can_hide(kind) or head_find(&keys.head, walked) == NULL:
            continue
        status = keys.walk_elements(walked, &walk) or (Status.OK if rule else seek_hidden(&walk, kind, Dot(0, 0)))
        while status >= 0 and (
            status := walk_next(&walk, keys.lsm, &name) if rule else next_hidden(keys, &walk, kind, &name)
        ) > 0:
            status = _split_element(keys, &splitter, kind, name if rule else _own_name(name))
        walk_free(&walk, keys.lsm)
    _splitter_free(&splitter)
    return status


cdef int hide_writes(Keyspace keys, const Head* rule) noexcept nogil:
    return _split_kinds(keys, rule) if rule.lifetime.first_ended else Status.OK


cdef int reveal_sides(Keyspace keys) noexcept nogil:
    return _split_kinds(keys, NULL)


cdef int reveal_writes(Keyspace keys, const Head* rule, Dot only) noexcept nogil:
    cdef Splitter splitter
    cdef Walk walk
    cdef Slice name, own
    cdef Dot place
    cdef int tag
    if head_find(&keys.head, KIND_HIDDEN) == NULL:
        return Status.OK
    _splitter_init(&splitter, rule)
    cdef int status = keys.walk_elements(KIND_HIDDEN, &walk) or seek_hidden(&walk, HIDDEN_WRITE, only)
    while status >= 0 and (status := next_hidden(keys, &walk, HIDDEN_WRITE, &name)) > 0:
        place, tag, own = place_of(name), name.data[TAG_AT], slice_of(name.data + TAG_AT + 1, name.size - TAG_AT - 1)
        if only.origin and dot_compare(place, only):
            break
        if rule != NULL and is_hidden_write(rule, place):
            status = seek_hidden(&walk, HIDDEN_WRITE, Dot(place.origin, next_boundary(rule, place.timestamp)))
        else:
            status = _name_lone(&splitter, place, tag, own)
            status = status or (_discard(keys, buffer_slice(&splitter.lone_name)) if tag & EMPTY_TAG else Status.OK)
            status = status or _split_element(keys, &splitter, tag & ~EMPTY_TAG, own, tag < EMPTY_TAG)
    walk_free(&walk, keys.lsm)
    _splitter_free(&splitter)
    return min(status, 0)


cdef int split_named(Keyspace keys, const Change* change, const Head* rule, bint only_joined) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Splitter splitter
    cdef Part part
    cdef int status = Status.OK
    cdef size_t i
    _splitter_init(&splitter, rule)
    while status == Status.OK and part_next(&r, &part) == 1:
        if part.tag != PART_ELEMENT or TRAITS[part.kind].hidden:
            continue
        # The part removes what it names, which may be the writes of many lifetimes.
        for i in range(part.dot_count if rule == NULL else 0):
            status = status or _name_lone(&splitter, dot_at(part.dots, i), part.kind, part.name)
            status = status or _discard(keys, buffer_slice(&splitter.lone_name))
        if part.dot_count or part.floor_count or part.flags & ELEMENT_TOTAL or not only_joined:
            status = status or _split_element(keys, &splitter, part.kind, part.name)
    _splitter_free(&splitter)
    return status


cdef int align_element(Keyspace keys, int kind, Slice name, Slice theirs, const Seen* seen) noexcept nogil:
    cdef Splitter splitter
    cdef size_t i
    _splitter_init(&splitter, NULL)
    cdef int status = element_decode(&splitter.theirs, theirs) if theirs.size else Status.OK
    for i in range(splitter.theirs.size):
        status = status or _name_lone(&splitter, splitter.theirs.dots[i].dot, kind, name)
        status = status or keys.load_element(KIND_HIDDEN, buffer_slice(&splitter.lone_name))
        status = _split_element(keys, &splitter, kind, name, True) if status > 0 else status
    # The join of KIND_HIDDEN comes later, and removes those that the state does not have there either.
    if head_find(&keys.theirs, KIND_HIDDEN) != NULL:
        splitter.seen = seen
        status = status or _split_element(keys, &splitter, kind, name)
    _splitter_free(&splitter)
    return status


cdef int clear_hidden(Keyspace keys, int kinds, const Seen* seen) noexcept nogil:
    cdef bint takes_all = kinds == 1 << KIND_HIDDEN
    cdef Walk walk
    cdef Slice name
    cdef Dot upto
    cdef size_t i
    cdef int area, tag, status = keys.walk_elements(KIND_HIDDEN, &walk)
    for area in range(ARCHIVED_RUN if takes_all else HIDDEN_WRITE, HIDDEN_WRITE + 1):
        for i in range(seen.dot_count):
            upto = dot_at(seen.dots, i)
            status = min(status, 0) or seek_hidden(&walk, area, Dot(upto.origin, 0))
            while status >= 0 and (status := next_hidden(keys, &walk, area, &name)) > 0:
                if place_of(name).origin != upto.origin or place_of(name).timestamp > upto.timestamp:
                    break
                tag = name.data[TAG_AT]
                if area == ARCHIVED_RUN or (tag < EMPTY_TAG and (takes_all or kinds >> tag & 1)):
                    element_clear(&keys.their_element)
                    status = min(keys.load_element(KIND_HIDDEN, name), 0)
                    status = status or merge_element(keys, KIND_HIDDEN, True, seen)
                elif tag >= EMPTY_TAG and has_dependent_writes(tag - EMPTY_TAG):
                    status = reveal_writes(keys, NULL, place_of(name))
    walk_free(&walk, keys.lsm)
    return min(status, 0)
