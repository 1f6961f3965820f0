"""Codec of changes. The format's page is docs/internals/formats/change.md."""

from libc.stdint cimport int64_t, uint8_t, uint16_t, uint64_t

from everwrite.crdt.clock cimport Dot, Vector, get_dot, put_dot
from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS, KindFormat, element_name_fits, element_value_fits
from everwrite.crdt.state cimport (
    ARCHIVED_RUN, DECIMAL_ROW, ELEMENT_KINDS, IF_GREATER, IF_SET, KIND_STRING, MAX_VALUE, TTL_EVICTED, ContextWalk,
    Element, Head, Row, context_next, context_walk, element_decode, element_free, element_init, head_context,
    head_decode, head_find, head_free, head_init, is_element_kind, row_live,
)
from everwrite.crdt.ttl.entries cimport LIFETIME_ACTIONS, lifetime_part_fits
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, get_bytes, get_slice, get_u8, get_u16, get_u64, get_varint, load_u64,
    put_slice, put_u8, put_u16, put_u64, put_varint, reader_left, reader_of, slice_compare, slice_of, store_varint,
)
from everwrite.util.fixed_point cimport FIXED_ONE, get_fraction
from everwrite.util.status cimport Status

cdef enum:
    MORE_KINDS = 1      # in a clear's mask, where no kind 0 can be: the bits of the kinds from 16 on follow
    REGISTER_FLAG_SETS = 0b10011011     # bit n: a register's part may have the flags n


cdef inline int _counted(Reader* r, size_t width, const uint8_t** items, size_t* count) noexcept nogil:
    cdef uint64_t n = get_varint(r)
    if r.failed or n > reader_left(r) // width:
        r.failed = True
        return Status.ERR_DECODE
    items[0] = get_bytes(r, n * width).data
    count[0] = n
    return Status.OK


cdef void _floors(Reader* r, Part* part) noexcept nogil:
    cdef size_t i
    _counted(r, 24, &part.floors, &part.floor_count)
    for i in range(part.floor_count):
        if load_u64(part.floors + i * 24 + 8) == 0 and load_u64(part.floors + i * 24 + 16) >= <uint64_t>FIXED_ONE:
            r.failed = True


cdef inline bint _rows_fit(int kind, size_t rows) noexcept nogil:
    return rows == 0 or TRAITS[kind].counters


cdef int part_next(Reader* r, Part* part) noexcept nogil:
    if reader_left(r) == 0:
        return Status.ERR_DECODE if r.failed else 0
    part.tag = get_u8(r)
    part.dot_count = part.floor_count = part.fraction = 0
    if part.tag == PartTag.PART_REGISTER:
        if reader_left(r) <= sizeof(Dot):
            return Status.ERR_DECODE
        part.flags, part.over = r.at[0], dot_at(r.at + 1, 0)
        r.at += 1 + sizeof(Dot)
        part.value = get_slice(r)
        part.after = get_u64(r) if part.flags & RegisterFlag.REGISTER_FOLD else 0
        if part.flags > 7 or not REGISTER_FLAG_SETS >> part.flags & 1 or part.value.size > MAX_VALUE:
            return Status.ERR_DECODE
    elif part.tag == PartTag.PART_COUNTER:
        part.total = <int64_t>get_u64(r)
    elif part.tag == PartTag.PART_DECIMAL_COUNTER:
        part.tag = PartTag.PART_COUNTER
        part.total = <int64_t>get_u64(r)
        part.fraction = get_fraction(r) | DECIMAL_ROW
    elif part.tag == PartTag.PART_FLOORS:
        _floors(r, part)
    elif part.tag == PartTag.PART_EXPIRY or part.tag == PartTag.PART_BOUNDED_EXPIRY:
        part.deadline, part.flags = <int64_t>get_u64(r), 0
        if part.tag == PartTag.PART_BOUNDED_EXPIRY:
            part.tag, part.flags = PartTag.PART_EXPIRY, get_u8(r)
            r.failed |= not IF_GREATER <= part.flags <= TTL_EVICTED | IF_SET or part.deadline == 0
        if part.flags & TTL_EVICTED:
            part.over = get_dot(r)
        if part.deadline < 0:
            return Status.ERR_DECODE
    elif part.tag == PartTag.PART_DEADLINE_OVER:
        part.over = get_dot(r)
    elif part.tag == PartTag.PART_EDIT:
        part.over = get_dot(r)
        part.value = get_slice(r)
    elif part.tag == PartTag.PART_REPLACEMENT:
        part.over = get_dot(r)
        part.after = get_u64(r)
    elif part.tag == PartTag.PART_SEEN or part.tag == PartTag.PART_GUARD:
        _counted(r, 16, &part.dots, &part.dot_count)
    elif part.tag == PartTag.PART_ELEMENT:
        part.kind = get_u8(r)
        part.name = get_slice(r)
        part.flags = get_u8(r)
        if part.flags & ElementFlag.ELEMENT_WRITE:
            part.value = get_slice(r)
        if part.flags & ElementFlag.ELEMENT_TOTAL:
            part.total = <int64_t>get_u64(r)
            if part.flags & ElementFlag.ELEMENT_FRACTION and TRAITS[part.kind].decimal:
                part.flags &= ~ElementFlag.ELEMENT_FRACTION
                part.fraction = get_fraction(r) | DECIMAL_ROW
        if reader_left(r) >= 2 and r.at[0] == 0 and r.at[1] == 0:
            # A new element has no dots and no floors.
            part.dots, part.floors = r.at + 1, r.at + 2
            r.at += 2
        else:
            _counted(r, 16, &part.dots, &part.dot_count)
            _floors(r, part)
        if part.flags > 3 or not is_element_kind(part.kind) or not element_name_fits(part.kind, part.name):
            return Status.ERR_DECODE
        if not _rows_fit(part.kind, part.floor_count + (part.flags & ElementFlag.ELEMENT_TOTAL)):
            return Status.ERR_DECODE
        if part.flags & ElementFlag.ELEMENT_WRITE and not element_value_fits(part.kind, part.value):
            return Status.ERR_DECODE
    elif part.tag == PartTag.PART_CLEAR:
        part.kind = get_u16(r)
        if part.kind & MORE_KINDS:
            part.kind ^= MORE_KINDS | <int>min(get_u16(r), 0x7FFF) << 16
            r.failed |= part.kind >> 16 == 0
        _counted(r, 16, &part.dots, &part.dot_count)
        if part.kind == 0 or part.kind & ~ELEMENT_KINDS:
            return Status.ERR_DECODE
    elif part.tag == PartTag.PART_LIFETIME:
        part.flags = get_u8(r)
        part.after = get_varint(r)
        part.value = get_slice(r)
        _counted(r, 16, &part.dots, &part.dot_count)
        r.failed |= part.flags > LIFETIME_ACTIONS
    elif part.tag == PartTag.PART_HEAD or part.tag == PartTag.PART_OLD_LIFETIMES:
        part.value = get_slice(r)
    elif part.tag == PartTag.PART_ELEMENT_STATE:
        part.kind = get_u8(r)
        part.name = get_slice(r)
        part.value = get_slice(r)
        if not is_element_kind(part.kind) or not element_name_fits(part.kind, part.name):
            return Status.ERR_DECODE
    else:
        return Status.ERR_DECODE
    return Status.ERR_DECODE if r.failed else 1


cdef int change_check(const Change* change) noexcept nogil:
    """Whether every part can be decoded and stands where it may: so that applying can't stop half-way."""
    return _check(change, False)


cdef int _check(const Change* change, bint received) noexcept nogil:
    """As `change_check`. The context of a `received` state must also cover its elements.

    Otherwise a local removal of such an element would fail its guard when the log is replayed.
    """
    cdef Dot dot
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef Head head
    cdef Element element
    cdef Slice last_name = slice_of(NULL, 0)
    cdef int last_kind = 0
    cdef int status
    cdef size_t i
    cdef bint full = (change.flags & ChangeFlag.CHANGE_FULL_STATE) != 0
    cdef bint part_of_one = is_part(change)
    # The head stands in the first part; the others begin with an element.
    cdef bint first = not (part_of_one and change.previous & <uint64_t>0xFFFFFFFF)
    cdef bint headless = not first
    if not full:
        return _check_delta(&r, change.dot)
    if part_of_one and not _part_fits(change):
        return Status.ERR_DECODE
    head_init(&head)
    element_init(&element)
    while True:
        status = part_next(&r, &part)
        if status <= 0:
            break
        if (part.tag == PartTag.PART_HEAD) != first:
            status = Status.ERR_DECODE
        elif first:
            status = head_decode(&head, part.value)
            for i in range(<size_t>head.collection_count):
                # Indexes and packs are local.
                if head.collections[i].levels or head.pack.kind:
                    status = Status.ERR_DECODE
        elif part.tag != PartTag.PART_ELEMENT_STATE:
            status = Status.ERR_DECODE
        elif last_kind and (
            part.kind < last_kind or (part.kind == last_kind and slice_compare(part.name, last_name) <= 0)
        ):
            status = Status.ERR_DECODE
        else:
            last_kind = part.kind
            last_name = part.name
            status = element_decode(&element, part.value)
            if not headless and head_find(&head, part.kind) == NULL:
                status = Status.ERR_DECODE
            part.kind = (<KindFormat>DATA_TYPES[part.kind]).format_of(part.name)
            if not _rows_fit(part.kind, element.row_count):
                status = Status.ERR_DECODE
            for i in range(element.size):
                dot = element.dots[i].dot
                if not element_value_fits(part.kind, element.dots[i].value):
                    status = Status.ERR_DECODE
                if received and not headless and head_context(&head, dot.origin) < dot.timestamp:
                    status = Status.ERR_DECODE
        if status < 0:
            break
        first = False
    head_free(&head)
    element_free(&element)
    if status == 0 and (first or (headless and last_kind == 0)):
        return Status.ERR_DECODE
    return status


cdef int _check_delta(Reader* parts, Dot dot) noexcept nogil:
    cdef Part part
    cdef bint first = True
    while reader_left(parts):
        if part_next(parts, &part) < 0 or part.tag == PartTag.PART_HEAD or part.tag == PartTag.PART_ELEMENT_STATE:
            return Status.ERR_DECODE
        if part.tag == PartTag.PART_LIFETIME and not lifetime_part_fits(&part, dot):
            return Status.ERR_DECODE
        if part.tag == PartTag.PART_ELEMENT and TRAITS[part.kind].hidden:
            if part.name.data[0] != ARCHIVED_RUN or part.flags > ElementFlag.ELEMENT_WRITE or part.floor_count:
                return Status.ERR_DECODE
        if part.tag == PartTag.PART_EDIT and not (first and _patches_fit(reader_of(part.value))):
            return Status.ERR_DECODE
        first = False
    return Status.OK


cdef bint _patches_fit(Reader r) noexcept nogil:
    cdef Patch patch
    while patch_next(&r, &patch):
        if patch.offset > <uint64_t>MAX_VALUE or patch.offset + patch.bytes.size > <uint64_t>MAX_VALUE:
            return False
    return not r.failed


cdef bint _part_fits(const Change* change) noexcept nogil:
    cdef uint64_t count = change.previous >> 32
    return change.dot.timestamp == 0 and count >= 2 and (change.previous & <uint64_t>0xFFFFFFFF) < count


cdef Dot dot_at(const uint8_t* dots, size_t index) noexcept nogil:
    return Dot(load_u64(dots + index * 16), load_u64(dots + index * 16 + 8))


cdef void floor_at(const uint8_t* floors, size_t index, Row* row) noexcept nogil:
    cdef const uint8_t* at = floors + index * 24
    row.origin = load_u64(at)
    row.context = row.seen = row.basis = row.is_hidden = 0
    row.counter = 0
    row.total = 0
    row.floor = load_u64(at + 8)
    row.floor_total = <int64_t>load_u64(at + 16) if row.floor else 0
    row.fraction = 0
    row.floor_fraction = load_u64(at - 8) if index and row.floor and load_u64(at - 16) == 0 else 0


cdef int put_change(Buffer* into, uint8_t flags, Dot dot, uint64_t previous, Slice key) noexcept nogil:
    return put_u8(into, flags) | put_dot(into, dot) | put_u64(into, previous) | put_slice(into, key)


cdef int put_stamp(Buffer* header, uint64_t basis, Dot deleted) noexcept nogil:
    header.data[0] = <uint8_t>ChangeFlag.CHANGE_STAMPED
    cdef int failed = put_u64(header, basis) or put_varint(header, deleted.timestamp)
    return failed or (put_u64(header, deleted.origin) if deleted.timestamp else 0)


cdef int put_register(Buffer* into, uint8_t flags, Dot over, Slice value) noexcept nogil:
    return put_u8(into, PartTag.PART_REGISTER) | put_u8(into, flags) | put_dot(into, over) | put_slice(into, value)


cdef int put_register_end(Buffer* into, const Head* head) noexcept nogil:
    cdef Slice none = slice_of(NULL, 0)
    if head.yields:
        return put_register(into, RegisterFlag.REGISTER_RANKED_END, head.dot, none) or put_u64(into, head.rank)
    return put_register(into, RegisterFlag.REGISTER_TOMBSTONE | RegisterFlag.REGISTER_EXPIRED, head.dot, none)


cdef int put_edit(Buffer* into, Dot over, const Patch* patches, size_t count) noexcept nogil:
    cdef uint8_t varint[10]
    cdef size_t size = 0
    cdef size_t i
    cdef int failed
    for i in range(count):
        size += store_varint(varint, patches[i].offset) + store_varint(varint, patches[i].bytes.size)
        size += patches[i].bytes.size
    failed = put_u8(into, PartTag.PART_EDIT) | put_dot(into, over) | put_varint(into, size)
    for i in range(count):
        failed |= put_varint(into, patches[i].offset) | put_slice(into, patches[i].bytes)
    return failed


cdef int put_replacement(Buffer* into, Dot over, uint64_t after) noexcept nogil:
    return put_u8(into, PartTag.PART_REPLACEMENT) | put_dot(into, over) | put_u64(into, after)


cdef int put_counter(Buffer* into, int64_t total, uint64_t fraction) noexcept nogil:
    cdef int failed = put_u8(into, PartTag.PART_DECIMAL_COUNTER if fraction else PartTag.PART_COUNTER)
    return failed or put_u64(into, <uint64_t>total) or (put_u64(into, fraction & ~DECIMAL_ROW) if fraction else 0)


cdef int put_expiry(Buffer* into, int64_t deadline) noexcept nogil:
    return put_u8(into, PartTag.PART_EXPIRY) | put_u64(into, <uint64_t>deadline)


cdef int put_bounded_expiry(Buffer* into, int64_t deadline, int bound) noexcept nogil:
    cdef int failed = put_u8(into, PartTag.PART_BOUNDED_EXPIRY) or put_u64(into, <uint64_t>deadline)
    return failed or put_u8(into, <uint8_t>bound)


cdef int put_seen(Buffer* into, const Dot* dots, size_t count) noexcept nogil:
    cdef size_t i
    cdef int failed = put_u8(into, PartTag.PART_SEEN) | put_varint(into, count)
    for i in range(count):
        failed |= put_dot(into, dots[i])
    return failed


cdef int put_deadline_over(Buffer* into, Dot over) noexcept nogil:
    return put_u8(into, PartTag.PART_DEADLINE_OVER) | put_dot(into, over)


cdef int put_floor_fraction(Buffer* into, uint64_t origin, uint64_t fraction) noexcept nogil:
    if fraction == 0:
        return 0
    return put_u64(into, origin) | put_u64(into, 0) | put_u64(into, fraction)


cdef int put_floor_list(Buffer* into, const Row* rows, size_t size, bint spares=False) noexcept nogil:
    """A count, then for each live row its counter as the floor."""
    cdef size_t i
    cdef size_t live = 0
    cdef int failed
    for i in range(size):
        if row_live(&rows[i]):
            live += 1 + (rows[i].fraction > DECIMAL_ROW)
    failed = put_varint(into, live + spares) or (spares and (put_dot(into, Dot(rows.origin, 0)) or put_u64(into, 0)))
    for i in range(size):
        if row_live(&rows[i]):
            failed |= put_floor_fraction(into, rows[i].origin, rows[i].fraction & ~DECIMAL_ROW)
            failed |= put_dot(into, Dot(rows[i].origin, rows[i].counter)) or put_u64(into, <uint64_t>rows[i].total)
    return failed


cdef int put_floors(Buffer* into, const Row* rows, size_t size) noexcept nogil:
    cdef size_t i
    for i in range(size):
        if row_live(&rows[i]):
            return put_u8(into, PartTag.PART_FLOORS) | put_floor_list(into, rows, size)
    return 0


cdef inline int _begin_reset(Buffer* into, int kind, Slice name, size_t dot_count) noexcept nogil:
    cdef int failed = put_u8(into, PartTag.PART_ELEMENT) or put_u8(into, <uint8_t>kind) or put_slice(into, name)
    return failed or put_u8(into, 0) or put_varint(into, dot_count)


cdef int put_element_reset(Buffer* into, int kind, Slice name, const Element* element) noexcept nogil:
    return _begin_reset(into, kind, name, 0) or put_floor_list(into, element.rows, element.row_count)


cdef int put_total_reset(Buffer* into, int kind, Slice name, Row row) noexcept nogil:
    row.is_hidden = False
    if kind == KIND_STRING:
        return put_u8(into, PartTag.PART_FLOORS) or put_floor_list(into, &row, 1, True)
    # The dot makes replicas wait for the total, and so for the earlier ones.
    cdef int failed = _begin_reset(into, kind, name, 1) or put_dot(into, Dot(row.origin, row.counter))
    return failed or put_floor_list(into, &row, 1, True)


cdef int put_clear(Buffer* into, int mask, const Head* head, const Vector* background) noexcept nogil:
    """Remove, of the kinds in `mask`, every element write that the key's context covers."""
    cdef ContextWalk walk
    cdef Dot dot
    cdef size_t count = 0
    cdef int failed = put_u8(into, PartTag.PART_CLEAR)
    if mask >> 16:
        failed |= put_u16(into, <uint16_t>(mask | MORE_KINDS))
        mask >>= 16
    failed |= put_u16(into, <uint16_t>mask)
    walk = context_walk(head, background)
    while context_next(&walk, &dot):
        count += 1
    failed |= put_varint(into, count)
    walk = context_walk(head, background)
    while context_next(&walk, &dot):
        failed |= put_dot(into, dot)
    return failed


cdef int change_validate(Slice body, bint state, uint64_t* newest) noexcept nogil:
    """A change (or, with `state`, a dotless full state): well-formed to the last byte?"""
    cdef Change change
    cdef Reader r
    cdef Part part
    cdef Head head
    cdef size_t i
    cdef int status = change_parse(body, &change)
    if status < 0:
        return status
    if (state or change.dot.timestamp == 0) and (change.dot.timestamp or not change.flags & CHANGE_FULL_STATE):
        return Status.ERR_DECODE
    status = _check(&change, True)
    if status < 0:
        return status
    newest[0] = max(newest[0], change.dot.timestamp)
    if change.flags & ChangeFlag.CHANGE_FULL_STATE:
        r = reader_of(change.parts)
        if part_next(&r, &part) == 1 and part.tag != PartTag.PART_HEAD:
            return Status.OK
        head_init(&head)
        status = head_decode(&head, part.value)
        for i in range(head.size):
            newest[0] = max(newest[0], max(head.rows[i].context, max(head.rows[i].counter, head.rows[i].seen)))
        newest[0] = max(newest[0], head.dot.timestamp, head.deleted.timestamp)
        head_free(&head)
    return status


cdef bint full_state_covers(const Change* change, Dot dot) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef Head head
    cdef bint covered
    part_next(&r, &part)
    head_init(&head)
    head_decode(&head, part.value)
    covered = head_context(&head, dot.origin) >= dot.timestamp
    head_free(&head)
    return covered
