"""Comparing changes with assumptions; see race_checks.pxd."""

from libc.stdint cimport UINT64_MAX, int64_t, uint64_t

from everwrite.crdt.change cimport (
    ELEMENT_TOTAL, ELEMENT_WRITE, PART_CLEAR, PART_COUNTER, PART_EDIT, PART_ELEMENT, PART_EXPIRY, PART_FLOORS,
    PART_REGISTER, REGISTER_EXPIRED, REGISTER_FOLD, REGISTER_TOMBSTONE, Change, Part, dot_at, floor_at, is_eviction,
    part_next,
)
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.join cimport Seen, seen_covers
from everwrite.crdt.state cimport (
    IF_GREATER, KIND_BITS, KIND_FIELD_TTL, KIND_JSON, KIND_MAP, KIND_MULTI, KIND_SEQUENCE, KIND_SET, KIND_SORTED_SET,
    KIND_STREAM, KIND_STRING, Element, ElementDot, Head, Row, element_live, head_context, head_count, head_deadline,
    head_expired, head_kind, head_ttl_dot, row_live, rows_find,
)
from everwrite.crdt.ttl.field_expiry cimport field_deadline
from everwrite.keys.delete_wins cimport is_defeated
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.races.assumptions cimport (
    ASSUMED_ABSENT, ASSUMED_DELETED, ASSUMED_HAS_TTL, ASSUMED_ID, ASSUMED_NX, ASSUMED_POP, ASSUMED_PRESENT,
    ASSUMED_TAIL, ASSUMED_TAIL_SEQUENCE, ASSUMED_TAKE, ASSUMED_TTL, ASSUMED_TYPE, ASSUMED_UPDATE, element_cell,
    key_cell,
)
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.json.json_format cimport (
    JSON_ARRAY, JSON_MASK, JSON_RUN, json_container_of, json_is_trace, json_tag_of,
)
from everwrite.types.json.json_runs cimport json_implied_write
from everwrite.types.streams.stream_format cimport (
    STREAM_ENTRY, STREAM_GROUP, STREAM_PENDING, StreamId, id_less, load_id, stream_id,
)
from everwrite.util.coding cimport Reader, Slice, get_slice, get_u8, load_u64, reader_of, slice_of
from everwrite.util.fixed_point cimport fixed_t, parse_fixed

cdef enum:
    # The kinds of assumptions that an effect contradicts.
    BY_ADDITION = 1 << ASSUMED_ABSENT | 1 << ASSUMED_UPDATE
    BY_INCREMENT = BY_ADDITION | 1 << ASSUMED_ID
    BY_OVERWRITE = BY_ADDITION | 1 << ASSUMED_TAKE
    BY_REMOVAL = 1 << ASSUMED_UPDATE | 1 << ASSUMED_TAKE | 1 << ASSUMED_PRESENT


cdef void check_races(Keyspace keys, const Change* change) noexcept nogil:
    cdef uint64_t seen
    if change.dot.origin == keys.own_origin:
        if keys.assumptions.of_elements or keys.assumptions.counts_ttl_changes:
            _assume_own_parts(keys, change)
    elif not is_eviction(change):
        if is_defeated(&keys.head, change):
            _check_defeated(keys, change)
        if change.dot.timestamp <= keys.assumptions.newest or head_count(&keys.head, KIND_STREAM):
            _check_foreign_parts(keys, change)
        if keys.head.has_register and dot_compare(keys.head.dot, change.dot) == 0:
            _report_race(keys, _check_survivors(keys, change), keys.loaded_key(), change.dot)
        elif head_count(&keys.head, KIND_JSON) and (seen := _cleared_upto(keys, change)) != UINT64_MAX:
            _report_race(keys, _check_new_document(keys, seen), keys.loaded_key(), change.dot)
        elif head_count(&keys.head, KIND_JSON) and _replaces_edited_container(keys, change):
            _report_race(keys, _check_new_container(keys, change), keys.loaded_key(), change.dot)


cdef void _check_defeated(Keyspace keys, const Change* change) noexcept nogil:
    """It is a race if a delete that took the value has won over a write, which no client will now get."""
    cdef Dot deleted = keys.head.deleted
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    if deleted.origin != keys.own_origin or dot_compare(change.deleted, change.dot) == 0:
        return
    while part_next(&r, &part) == 1:
        if part.tag == PART_REGISTER and not part.flags:
            check_nx_race(keys, change.dot, part.over)      # the join has skipped this part
        if _changes_value(&part):
            _report_race(
                keys, _missed_by(keys, key_cell(keys.loaded_key()), 1 << ASSUMED_TAKE, deleted), keys.loaded_key(),
                change.dot,
            )
            return


cdef bint _counts_from_text(Keyspace keys, const Row* rows, size_t size, Slice value, Dot write) noexcept nogil:
    """Whether this store has incremented after a concurrent write of text, which one Redis refuses."""
    cdef const Row* own = rows_find(rows, size, keys.own_origin)
    cdef fixed_t number
    return own != NULL and row_live(own) and own.counter > write.timestamp and not parse_fixed(value, &number)


cdef int _check_survivors(Keyspace keys, const Change* change) noexcept nogil:
    """The kind of the race between a SET or DEL that has won the register and this store's other updates, or 0."""
    cdef const Head* head = &keys.head
    if not head_context(head, keys.own_origin) or not head_kind(head):
        return 0
    if not head.tombstone:
        return ASSUMED_TYPE * (
            head_kind(head) not in (KIND_STRING, KIND_MULTI)
            or _counts_from_text(keys, head.rows, head.size, head.value, change.dot)
        )
    return ASSUMED_PRESENT * (_cleared_upto(keys, change) != UINT64_MAX)


cdef uint64_t _cleared_upto(Keyspace keys, const Change* change) noexcept nogil:
    """How far a clear has seen this store's updates, if it has missed one that needed the key; else UINT64_MAX."""
    cdef uint64_t seen = 0, needed = keys.assumptions.get(ASSUMED_PRESENT, key_cell(keys.loaded_key()))
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef size_t i
    while needed and part_next(&r, &part) == 1:
        if part.tag == PART_CLEAR:
            for i in range(part.dot_count):
                if dot_at(part.dots, i).origin == keys.own_origin:
                    seen = dot_at(part.dots, i).timestamp
            if seen < min(needed, head_context(&keys.head, keys.own_origin)):
                return seen
    return UINT64_MAX


cdef int _check_new_document(Keyspace keys, uint64_t seen) noexcept nogil:
    """It is a race if the edits that survive a write of the root could not have been made to the new document."""
    cdef const Element* element = &keys.element
    cdef uint64_t key = key_cell(keys.loaded_key())
    cdef bint written, orphaned = False
    cdef Walk walk
    cdef Slice name, value
    cdef size_t i
    cdef int status = keys.walk_elements(KIND_JSON, &walk)
    while status >= 0 and not orphaned and walk_next(&walk, keys.lsm, &name) > 0:
        status, written = walk_element(&walk, keys.lsm, &keys.element), False
        for i in range(element.size):
            value = element.dots[i].value
            written |= not json_is_trace(value)
            # The items of a new array have other positions.
            if element.dots[i].dot.origin == keys.own_origin:
                orphaned |= json_is_trace(value) and json_tag_of(value) == JSON_ARRAY
        orphaned |= element_live(element) and not written
        orphaned |= keys.assumptions.get(ASSUMED_UPDATE, element_cell(key, name)) > seen
    walk_free(&walk, keys.lsm)
    return ASSUMED_UPDATE * orphaned


cdef bint _shows_own_edit(Keyspace keys, const Part* part, Dot write) noexcept nogil:
    """Whether a joined part has written a container that shows, with a surviving edit of this store in it."""
    cdef int container = json_container_of(part.value)
    cdef bint edited = False
    cdef ElementDot each
    if not container or keys.load_element(KIND_JSON, part.name) <= 0:
        return False
    for each in keys.element.dots[: keys.element.size]:
        if json_is_trace(each.value):
            edited |= each.dot.origin == keys.own_origin and json_tag_of(each.value) == container
        elif dot_compare(each.dot, write) > 0:
            return False
    return edited


cdef bint _replaces_edited_container(Keyspace keys, const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    while head_context(&keys.head, keys.own_origin) and part_next(&r, &part) == 1:
        if part.tag == PART_ELEMENT and part.kind == KIND_JSON and part.flags & ELEMENT_WRITE and _changes_value(&part):
            return part.dot_count != 0 and _shows_own_edit(keys, &part, change.dot)
    return False


cdef int _check_new_container(Keyspace keys, const Change* change) noexcept nogil:
    """As `_check_new_document`, below the root. The change removes the old values, and writes the new in preorder."""
    cdef Reader r = reader_of(change.parts)
    cdef int item_depth = -1
    cdef Part part
    while part_next(&r, &part) == 1:
        if part.tag != PART_ELEMENT or part.kind != KIND_JSON:
            continue
        if not part.flags:
            if _outlives_its_value(keys, part.name):
                return ASSUMED_UPDATE
        elif part.flags & ELEMENT_WRITE and _changes_value(&part):
            if part.name.data[0] == item_depth:
                return ASSUMED_UPDATE     # this store's items were placed among the old ones
            item_depth = -1
            if json_tag_of(part.value) == JSON_ARRAY and _shows_own_edit(keys, &part, change.dot):
                item_depth = part.name.data[0] + 1
    return 0


cdef bint _outlives_its_value(Keyspace keys, Slice name) noexcept nogil:
    """Whether a removed element keeps an edit of this store that has no value to apply to."""
    if keys.load_element(KIND_JSON, name) <= 0:
        return False
    cdef const Row* own = rows_find(keys.element.rows, keys.element.row_count, keys.own_origin)
    cdef uint64_t cell = element_cell(key_cell(keys.loaded_key()), name)
    cdef uint64_t assumed = max(keys.assumptions.get(ASSUMED_UPDATE, cell), keys.assumptions.get(ASSUMED_PRESENT, cell))
    cdef bint needs_value = own != NULL and row_live(own), written = False
    cdef ElementDot each
    for each in keys.element.dots[: keys.element.size]:
        if each.dot.origin != keys.own_origin:
            written |= not json_is_trace(each.value)
        elif json_is_trace(each.value) or assumed == each.dot.timestamp:
            needs_value = True
        else:
            written = True
    return needs_value and not written


cdef bint _cannot_be_recreated(const Part* part) noexcept nogil:
    """Whether only an update that needs the element writes it again: an item, or a consumer group."""
    cdef Reader r = reader_of(part.name)
    cdef int _parent, first = get_u8(&r)
    if part.kind != KIND_JSON:
        return part.kind == KIND_SEQUENCE or (part.kind == KIND_STREAM and first == STREAM_GROUP)
    for _parent in range(first - 1):
        get_slice(&r)
    return get_u8(&r) in (JSON_ARRAY, JSON_RUN)


cdef inline bint _changes_value(const Part* part) noexcept nogil:
    """Clears and floors do not count: they accompany another part, or remove what has expired."""
    if part.tag == PART_ELEMENT:
        if part.kind == KIND_JSON and part.flags & ELEMENT_WRITE and part.value.size:
            # Both accompany the edit of another element.
            return not json_is_trace(part.value) and json_tag_of(part.value) != JSON_MASK
        return part.kind != KIND_FIELD_TTL and (part.flags != 0 or part.dot_count != 0 or _is_delivery(part))
    if part.tag == PART_REGISTER:
        return not part.flags & (REGISTER_EXPIRED | REGISTER_FOLD)
    return part.tag == PART_COUNTER or part.tag == PART_EDIT


cdef inline bint _is_delivery(const Part* part) noexcept nogil:
    """A delivery without acknowledgement names its pending entry, and neither writes nor removes it."""
    return part.kind == KIND_STREAM and part.name.data[0] == STREAM_PENDING and (part.flags != 0 or part.dot_count == 0)


cdef uint64_t _cell_of(uint64_t key, const Part* part) noexcept nogil:
    if part.tag != PART_ELEMENT:
        return key
    if part.kind == KIND_BITS and part.flags & ELEMENT_WRITE:
        key ^= load_u64(part.value.data)    # the mask, since one word has several fields
    return element_cell(key, part.name)


cdef void _assume_own_parts(Keyspace keys, const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef uint64_t cell = key_cell(keys.loaded_key())
    cdef bint changed = False
    cdef Part part
    while part_next(&r, &part) == 1:
        if part.tag == PART_ELEMENT and part.flags and keys.assumptions.of_elements in (ASSUMED_TTL, ASSUMED_HAS_TTL):
            keys.assumptions.put(keys.assumptions.of_elements, _cell_of(cell, &part), change.dot.timestamp)
        if not _changes_value(&part):
            continue
        changed = True
        if keys.assumptions.of_elements and (
            part.tag != PART_ELEMENT or part.kind != KIND_STREAM or _is_delivery(&part)
        ):
            keys.assumptions.put(keys.assumptions.of_elements, _cell_of(cell, &part), change.dot.timestamp)
    keys.assumptions.ttl_changes += not changed


cdef void _check_foreign_parts(Keyspace keys, const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Slice key = keys.loaded_key()
    cdef uint64_t cell = key_cell(key)
    cdef int of_key = 0, found = 0
    cdef int64_t deadline = -1      # that the change sets
    cdef bint deletes = False, removes = False
    cdef Part part
    while part_next(&r, &part) == 1:
        removes |= part.tag in (PART_CLEAR, PART_FLOORS) or (part.tag == PART_REGISTER and part.over.timestamp != 0)
        if part.tag == PART_EXPIRY:
            deadline = part.deadline
        elif part.tag == PART_ELEMENT and part.kind == KIND_FIELD_TTL:
            found = _check_field_ttl(keys, cell, &part, change.dot) or found
        if not _changes_value(&part):
            continue
        if part.tag == PART_ELEMENT:
            of_key |= BY_ADDITION if part.flags else 1 << ASSUMED_UPDATE
            of_key |= (part.kind == KIND_MULTI) << ASSUMED_TAKE
            found = _check_element(keys, cell, &part, change.dot) or found
        elif part.tag == PART_COUNTER:
            of_key |= BY_INCREMENT
        elif part.tag == PART_REGISTER and part.flags & REGISTER_TOMBSTONE:
            # A delete that has ended the key counts as the later command.
            of_key |= 1 << ASSUMED_TAKE | (head_kind(&keys.head) != 0) << ASSUMED_PRESENT
            deletes = True
        else:
            of_key, deadline = of_key | BY_OVERWRITE, 0
    if deletes:
        of_key |= removes << ASSUMED_DELETED
    elif 0 <= deadline != head_deadline(&keys.head):
        # Unless a later command has set the TTL anyway.
        of_key |= (head_ttl_dot(&keys.head).timestamp <= keys.assumptions.get(ASSUMED_TTL, cell)) << ASSUMED_TTL
    _report_race(keys, _missed_by(keys, cell, of_key, change.dot) or found, key, change.dot)


cdef int _check_element(Keyspace keys, uint64_t key, const Part* part, Dot write) noexcept nogil:
    """The kind of the race that an element's part is in, or 0."""
    cdef int found, kinds = BY_REMOVAL
    if part.kind == KIND_STREAM:
        if part.flags and part.name.data[0] == STREAM_ENTRY:
            return _check_tail(keys, key, load_id(part.name.data + 1))
        kinds = _is_delivery(part) << ASSUMED_POP
    elif part.flags:
        kinds = BY_INCREMENT if part.flags & ELEMENT_TOTAL else BY_ADDITION
    found = _missed_by(keys, _cell_of(key, part), kinds, write)
    # No policy lets the removal of one element win.
    return <int>ASSUMED_UPDATE if found == ASSUMED_PRESENT else found


cdef int _check_field_ttl(Keyspace keys, uint64_t key, const Part* part, Dot write) noexcept nogil:
    cdef uint64_t cell = _cell_of(key, part)
    if max(keys.assumptions.get(ASSUMED_TTL, cell), keys.assumptions.get(ASSUMED_HAS_TTL, cell)) < write.timestamp:
        return 0
    if keys.load_element(KIND_MAP, part.name) <= 0:
        return 0
    cdef int64_t given = <int64_t>load_u64(part.value.data) if part.flags else 0
    cdef int64_t shown = field_deadline(keys.lsm, keys.loaded_key(), part.name, &keys.element)
    if given == 0:
        return ASSUMED_TTL * (shown > 0)
    if part.dot_count == 0:
        # HSETEX removes the TTL before it sets one.
        keys.assumptions.report(0, keys.loaded_key(), write.origin)
    if shown == given or (part.value.size > 8 and part.value.data[8] == IF_GREATER and shown > given):
        return 0
    return _missed_by(keys, cell, 1 << ASSUMED_TTL, write)


cdef int _check_tail(Keyspace keys, uint64_t key, StreamId entry) noexcept nogil:
    cdef uint64_t ms = keys.assumptions.get(ASSUMED_TAIL, key)
    if id_less(stream_id(ms, keys.assumptions.get(ASSUMED_TAIL_SEQUENCE, key)), entry):
        return 0
    return ASSUMED_TAIL


cdef int _missed_by(Keyspace keys, uint64_t cell, int kinds, Dot write) noexcept nogil:
    """End the assumptions of these kinds that have missed a write. Returns the first kind, or 0."""
    cdef int kind, found = 0
    for kind in range(<int>ASSUMED_POP, <int>ASSUMED_TAIL):
        # Two stores can issue the same timestamp.
        if kinds >> kind & 1 and keys.assumptions.get(kind, cell) >= write.timestamp:
            keys.assumptions.put(kind, cell, 0)
            # The fix for a revived key does not cover a value that was taken twice.
            found = kind if found == ASSUMED_PRESENT and kind == ASSUMED_TAKE else found or kind
    return found


cdef inline void _report_race(Keyspace keys, int kind, Slice key, Dot write) noexcept nogil:
    if kind:
        keys.assumptions.report(kind, key, write.origin)


cdef void _check_overwrite(Keyspace keys, Slice key, Dot write) noexcept nogil:
    if write.timestamp <= keys.assumptions.newest:
        _report_race(keys, _missed_by(keys, key_cell(key), BY_OVERWRITE, write), key, write)


cdef void check_plain_races(Keyspace keys, const Change* change) noexcept nogil:
    _check_overwrite(keys, slice_of(change.key.data + 1, change.key.size - 1), change.dot)


cdef void check_state_races(Keyspace keys) noexcept nogil:
    cdef Dot write = keys.theirs.dot
    if keys.theirs.has_register and not keys.theirs.tombstone and not keys.includes(write.origin, write.timestamp):
        _check_overwrite(keys, keys.loaded_key(), write)
    # The sender may have resolved the conflict already.
    write = keys.theirs.lost
    if keys.theirs.has_lost and not keys.includes(write.origin, write.timestamp):
        _check_overwrite(keys, keys.loaded_key(), write)


cdef bint is_removed_here(Keyspace keys, const Part* part) noexcept nogil:
    cdef Dot run
    cdef size_t i
    for i in range(keys.element.size if part.dot_count else 0):
        if dot_compare(keys.element.dots[i].dot, dot_at(part.dots, 0)) == 0:
            return False
    return part.dot_count != 0 and not (part.kind == KIND_JSON and json_implied_write(keys, part.name, &run, NULL))


cdef void check_element_race(Keyspace keys, const Change* change, const Part* part) noexcept nogil:
    cdef const Element* element = &keys.element
    cdef int found = 0
    if part.flags & ELEMENT_WRITE and part.kind == KIND_MAP:
        found = ASSUMED_TYPE * _counts_from_text(keys, element.rows, element.row_count, part.value, change.dot)
    elif part.flags or not part.dot_count or part.kind == KIND_BITS:
        return
    elif is_removed_here(keys, part) and (element.size == 0 or part.kind in (KIND_SET, KIND_SORTED_SET)) and (
        keys.assumptions.get(ASSUMED_POP, key_cell(keys.loaded_key())) > dot_at(part.dots, 0).timestamp
    ):
        found = ASSUMED_POP   # this store has popped since that write
    else:
        found = _check_undone_removal(keys, change, part)
    _report_race(keys, found, keys.loaded_key(), change.dot)


cdef int _check_undone_removal(Keyspace keys, const Change* change, const Part* part) noexcept nogil:
    """The kind of the race if an update of this store survives the removal of the element that it needed, or 0."""
    cdef const Element* element = &keys.element
    cdef const Row* own = rows_find(element.rows, element.row_count, keys.own_origin)
    cdef Seen removed = Seen(NULL, 0, part.dots, part.dot_count, False, change.dot)
    cdef Dot survivor = Dot(keys.own_origin, own.counter if own != NULL and row_live(own) else 0)
    cdef bint needed = False
    cdef Reader r = reader_of(change.parts)
    cdef Part first
    cdef Row floor
    cdef size_t i
    for i in range(part.floor_count):
        floor_at(part.floors, i, &floor)
        if floor.origin == survivor.origin and floor.floor >= survivor.timestamp:
            survivor.timestamp = 0
    for i in range(element.size):
        if element.dots[i].dot.origin == keys.own_origin and not seen_covers(&removed, element.dots[i].dot):
            survivor = element.dots[i].dot
            needed |= part.kind == KIND_JSON and json_is_trace(element.dots[i].value)
    if survivor.timestamp == 0:
        return 0
    if _cannot_be_recreated(part):
        return ASSUMED_UPDATE
    # Otherwise the removal is a part of a write, or of a field's delete.
    if part_next(&r, &first) != 1 or first.tag != PART_ELEMENT or first.flags or first.kind != part.kind:
        return 0
    cdef uint64_t cell = _cell_of(key_cell(keys.loaded_key()), part)
    if part.kind == KIND_FIELD_TTL:
        return _missed_by(keys, cell, 1 << ASSUMED_TTL | 1 << ASSUMED_HAS_TTL, survivor)
    return ASSUMED_UPDATE * (
        needed or _missed_by(keys, cell, 1 << ASSUMED_UPDATE | 1 << ASSUMED_PRESENT, survivor) != 0
    )


cdef void check_nx_race(Keyspace keys, Dot write, Dot over) noexcept nogil:
    """It is a race if this store has won the key since `over`."""
    cdef uint64_t won = keys.assumptions.get(ASSUMED_NX, key_cell(keys.loaded_key()))
    if won <= over.timestamp or not keys.head.has_register:
        return
    # Without `over`, the writer may instead have seen the key end, and have collected it. That takes over a second.
    if over.timestamp or write.timestamp < won + (<uint64_t>1000 << 16) or not (
        keys.head.tombstone or head_expired(&keys.head, keys.clock.now_ms())
    ):
        keys.assumptions.report(ASSUMED_NX, keys.loaded_key(), write.origin)
        keys.assumptions.add(ASSUMED_NX, keys.loaded_key(), 0)
