"""The loaded key's elements; see elements.pxd for the invariants."""

from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport CHANGE_FULL_STATE, PART_ELEMENT_STATE, PART_HEAD, Part, part_next, put_change
from everwrite.crdt.clock cimport Dot, Vector, vector_covers
from everwrite.crdt.digest cimport element_item, no_sum, sum_add, sum_subtract
from everwrite.crdt.element_cursor cimport aim_at_elements, walk_element
from everwrite.crdt.join cimport CHANGED, CONFLICT, Seen, join_element
from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS, element_counts, element_tally, tally_replace
from everwrite.crdt.state cimport (
    ARCHIVED_RUN, ELEMENT_KIND_COUNT, MAX_STATE, Collection, Element, Kind, Row, Sum, Tally, element_clear,
    element_decode, element_encode, element_key, element_live, head_collection, head_encode, head_find, head_is_cleared,
    head_row,
)
from everwrite.crdt.ttl.expired_fields cimport FieldUpdate, after_field_update, before_field_update
from everwrite.crdt.ttl.field_ends cimport hide_ended_increments, is_field_end
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.data_type cimport DataType
from everwrite.keys.delete_wins cimport forget_stable_delete
from everwrite.keys.freeing cimport defer_clear, finish_clear, reset_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.order_index cimport before_clear
from everwrite.keys.packing cimport choose_packing, clear_pack, store_element
from everwrite.keys.sizes cimport awaits_measuring
from everwrite.keys.swept cimport adopt_sweep
from everwrite.keys.ttl.hidden_writes cimport add_side, align_element, has_dependent_writes
from everwrite.storage.lsm cimport UNFILTERED
from everwrite.storage.walk cimport Walk, walk_free, walk_next, walk_prepare
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_reserve, buffer_slice, empty_slice, put_bytes, put_slice, put_u64, put_u8, reader_of,
    slice_compare, slice_of,
)
from everwrite.util.status cimport Status, fault_corrupt, fault_key


cdef int spell_out_context(Keyspace keys) noexcept nogil:
    cdef const Vector* behind = keys.background()
    cdef size_t i
    forget_stable_delete(keys)
    for i in range(behind.size):
        if _cover(keys, behind.dots[i].origin, behind.dots[i].timestamp) < 0:
            return Status.ERR_MEMORY
    return cover_elements(keys)


cdef int _cover(Keyspace keys, uint64_t origin, uint64_t timestamp) noexcept nogil:
    cdef Row* row = head_row(&keys.head, origin)
    if row == NULL:
        return Status.ERR_MEMORY
    if row.context < timestamp:
        row.context, row.basis = timestamp, 0   # its updates are stable
    return Status.OK


cdef int _walk_states(Keyspace keys, int kind, Walk* walk) noexcept nogil:
    """As `walk_elements`, but also along the floors that a cleared collection keeps; for `_next_state`."""
    if not TRAITS[kind].counters:
        return keys.walk_elements(kind, walk)
    walk_prepare(walk)
    return aim_at_elements(walk, keys.lsm, keys.loaded_key(), &keys.head, kind)


cdef int _next_state(Keyspace keys, int kind, Walk* walk, Slice* name) noexcept nogil:
    """The next element, into `their_element`: 1, 0 at the end, or an error."""
    cdef int status
    while (status := walk_next(walk, keys.lsm, name)) > 0:
        status = walk_element(walk, keys.lsm, &keys.their_element) or 1
        if status < 0 or not head_is_cleared(&keys.head, kind) or reset_element(&keys.their_element):
            break
    return status


cdef int cover_elements(Keyspace keys) noexcept nogil:
    cdef Walk walk
    cdef Slice name
    cdef int status = Status.OK
    cdef int i
    if keys.horizon.top.size == 0 or keys.background() != &keys.nothing:
        return Status.OK
    for i in range(keys.head.collection_count):
        status = _walk_states(keys, keys.head.collections[i].kind, &walk)
        while status >= 0 and (status := _next_state(keys, keys.head.collections[i].kind, &walk, &name)) > 0:
            if _cover_element(keys, &keys.their_element) < 0:
                status = Status.ERR_MEMORY
        walk_free(&walk, keys.lsm)
        if status < 0:
            break
    element_clear(&keys.their_element)
    return status


cdef int _cover_element(Keyspace keys, const Element* element) noexcept nogil:
    cdef int failed = 0
    cdef uint64_t origin, floor
    cdef size_t i
    for i in range(element.size):
        failed |= _cover(keys, element.dots[i].dot.origin, element.dots[i].dot.timestamp)
    for i in range(element.row_count):
        origin, floor = element.rows[i].origin, element.rows[i].floor
        if is_field_end(origin):
            continue
        # A reset can arrive before the increment that it has seen. Only a stable floor can be of a collected row.
        if not vector_covers(&keys.horizon.top, origin, floor):
            floor = 0
        failed |= _cover(keys, origin, max(element.rows[i].counter, floor))
    return failed


cdef int kind_content(Keyspace keys, int kind, size_t limit, Buffer* into) noexcept nogil:
    cdef Walk walk
    cdef Slice name
    cdef int status
    into.size = 0
    if TRAITS[kind].whole:
        return (<DataType>DATA_TYPES[kind]).put_held(keys, NULL, limit, into)
    status = keys.walk_elements(kind, &walk)
    walk.now_ms = live_elements_view(kind)
    while status >= 0 and into.size <= limit:
        status = put_next_written(keys, kind, &walk, &name, into)
        if status == 0:
            break
    walk_free(&walk, keys.lsm)
    if status >= 0 and into.size <= limit:
        return 1
    into.size = 0
    return min(status, 0)


cdef int put_next_written(Keyspace keys, int kind, Walk* walk, Slice* name, Buffer* into) noexcept nogil:
    cdef int status = walk_next(walk, keys.lsm, name)
    if status <= 0:
        return status
    if walk_element(walk, keys.lsm, &keys.their_element) < 0:
        return fault_corrupt(b"key state", 0, b"an element can't be decoded")
    return put_written(kind, name[0], &keys.their_element, into) or 1


cdef int _note_exported(Keyspace keys) noexcept nogil:
    """Note the uncommitted writes in the loaded key: its state must not leave before they are committed."""
    cdef Dot dot
    cdef size_t i
    for i in range(keys.head.size if keys.uncommitted.count else 0):
        dot = Dot(keys.head.rows[i].origin, keys.head.rows[i].context)
        if keys.uncommitted.has(keys.placement, dot, buffer_slice(&keys.key)):
            if buffer_reserve(&keys.exported, 3 * sizeof(dot.origin)) < 0:
                return Status.ERR_MEMORY
            put_u64(&keys.exported, dot.origin)
            put_u64(&keys.exported, dot.timestamp)
            put_u64(&keys.exported, keys.placement.partition(keys.loaded_key(), keys.uncommitted.bits))
    return Status.OK


cdef int encode_state(Keyspace keys, Buffer* into, Dot dot) noexcept nogil:
    """The loaded key as a full-state change named by `dot` (0, 0: none). Lasts: appended to `into`."""
    cdef int status = encode_head(keys, into, dot)
    if status >= 0:
        status = encode_elements(keys, into, NULL, MAX_STATE)
    return fault_key(Status.ERR_STATE_TOO_LARGE, keys.loaded_key()) if status == 1 else status


cdef int encode_head(Keyspace keys, Buffer* into, Dot dot) noexcept nogil:
    # Whoever joins it knows another horizon, or none.
    cdef int failed, status = spell_out_context(keys)
    if status < 0:
        return status
    failed = put_change(into, CHANGE_FULL_STATE, dot, 0, buffer_slice(&keys.key))
    failed |= _note_exported(keys) | _encode_shared_head(keys)
    failed |= put_u8(into, PART_HEAD) | put_slice(into, buffer_slice(&keys.encoded))
    return Status.ERR_MEMORY if failed else Status.OK


cdef int encode_elements(Keyspace keys, Buffer* into, Buffer* place, size_t size_max, int mask=-1) noexcept nogil:
    cdef int first = place.data[0] if place != NULL and place.size else 0
    cdef int failed, kind, i, status = Status.OK
    cdef Walk walk
    cdef Slice name
    for i in range(keys.head.collection_count):
        kind = keys.head.collections[i].kind
        if kind < first or not mask >> kind & 1:
            continue
        status = _walk_states(keys, kind, &walk)
        if status >= 0 and kind == first:
            status = put_bytes(&walk.edge, place.data + 1, place.size - 1)
        while status >= 0 and (status := _next_state(keys, kind, &walk, &name)) > 0 and into.size < size_max:
            keys.encoded.size = 0
            failed = element_encode(&keys.their_element, &keys.encoded)
            failed |= put_u8(into, PART_ELEMENT_STATE) | put_u8(into, <uint8_t>kind)
            failed |= put_slice(into, name) | put_slice(into, buffer_slice(&keys.encoded))
            if failed:
                status = Status.ERR_MEMORY
        if status > 0 and place != NULL:
            place.size = 0
            status = put_u8(place, <uint8_t>kind) or put_bytes(place, name.data, name.size) or 1
        walk_free(&walk, keys.lsm)
        if status != 0:
            break
    return status


cdef int _encode_shared_head(Keyspace keys) noexcept nogil:
    """The head for other stores, into `encoded`: without its pack and what it says of local indexes."""
    cdef int packed = keys.head.pack.kind
    cdef int levels[ELEMENT_KIND_COUNT]
    cdef int failed
    cdef int i
    for i in range(keys.head.collection_count):
        levels[i] = keys.head.collections[i].levels
        keys.head.collections[i].levels = 0
    keys.encoded.size = keys.head.pack.kind = 0
    failed = head_encode(&keys.head, &keys.encoded)
    keys.head.pack.kind = packed
    for i in range(keys.head.collection_count):
        keys.head.collections[i].levels = levels[i]
    return failed


cdef int put_written(int kind, Slice name, const Element* element, Buffer* into) noexcept nogil:
    cdef size_t i
    cdef int failed = 0
    if not element_live(element):
        return Status.OK
    if TRAITS[kind].joined:
        for i in range(element.size):
            failed |= put_slice(into, name) | put_slice(into, element.dots[i].value)
        return Status.ERR_MEMORY if failed else Status.OK
    return put_slice(into, name) or (<DataType>DATA_TYPES[kind]).put_value(element, into)


# ---- joining ----


cdef int merge_element(Keyspace keys, int kind, bint present, const Seen* seen) noexcept nogil:
    """Join `their_element` into the loaded element, and store it."""
    cdef bint live_before = present and element_live(&keys.element)
    cdef bint live
    cdef Collection* held
    cdef Slice name = keys.name
    cdef int ended
    cdef void* data_type = DATA_TYPES[kind]
    cdef Sum item = element_item(&keys.element, kind, name) if live_before else no_sum()
    cdef int64_t size = (<DataType>data_type).footprint(&keys.element, name) if keys.sizes.wanted and live_before else 0
    cdef Tally tally = element_tally(kind, name, &keys.element)
    cdef Seen nothing = Seen(NULL, 0, NULL, 0, False, Dot(0, 0))
    cdef int status = Status.OK
    if TRAITS[kind].indexed:
        status = (<DataType>data_type).before_join(keys, live_before, &nothing if seen == NULL else seen)
    keys.order.listed_before = live_before
    if seen == NULL:
        keys.element, keys.their_element, status = keys.their_element, keys.element, status or CHANGED
    else:
        status = status or join_element(&keys.element, keys.head.rows, keys.head.size, &keys.their_element, seen)
    if status < 0:
        return status
    hide_ended_increments(&keys.element)
    if status & CONFLICT and TRAITS[kind].type_kind != Kind.KIND_STRING:
        keys.conflicts_add_remove += 1
    ended = (<DataType>data_type).has_ended(keys) if keys.element.size and not TRAITS[kind].named else 0
    if ended < 0:
        return ended
    if ended:
        keys.element.size = 0
    if not (status & CHANGED or ended):
        return Status.OK
    if keys.element.size > 1 and seen != NULL and (<DataType>data_type).mark_losers(keys) < 0:
        return Status.ERR_MEMORY
    live = element_live(&keys.element)
    # Storing the element may move its values.
    cdef int64_t size_now = (<DataType>data_type).footprint(&keys.element, name) if keys.sizes.wanted and live else 0
    cdef Tally tally_now = element_tally(kind, name, &keys.element)
    cdef FieldUpdate update = FieldUpdate(NULL, 0)
    if keys.head.field_deadline and TRAITS[TRAITS[kind].type_kind].expiring:
        # Recovery merges without the lock, so this must not freeze `field_time`.
        update = before_field_update(
            keys.lsm, keys.loaded_key(), &keys.head, name, keys.field_time_ms or keys.clock.now_ms()
        )
    if keys.element.size or keys.element.row_count:
        status = finish_clear(keys, kind) or store_element(keys, kind, live and not live_before)
    elif present:
        # Nothing to keep: the context of the key tells that the element was removed.
        status = store_element(keys, kind, False)
    if status < 0:
        return status
    if keys.sizes.wanted and element_counts(kind, name) and not awaits_measuring(keys, kind):
        keys.sizes.growth += size_now - size
    sum_subtract(&keys.head.sum, item)
    sum_add(&keys.head.sum, element_item(&keys.element, kind, name))
    if update.tally != NULL:
        after_field_update(keys.lsm, keys.loaded_key(), &keys.head, name, update)
    # Also for an element of floors alone: the head must tell that the kind has entries.
    held = head_collection(&keys.head, kind)
    if held == NULL:
        return Status.ERR_MEMORY
    if live != live_before and element_counts(kind, keys.name):
        held.count += 1 if live else -1
    tally_replace(&held.tally, tally, tally_now)
    if held.count == 0:
        held.tally = Tally(0, 0, 0)
    return (<DataType>data_type).reindex(keys, live) if TRAITS[kind].indexed and kind != keys.head.pack.kind else 0


cdef int sweep_kinds(Keyspace keys, int mask, const Seen* seen, const Slice* parts) noexcept nogil:
    """`_sweep` for every kind in the mask that this side or, with `parts`, the other has elements of."""
    if parts == NULL and clear_pack(keys, mask, seen):
        return Status.OK
    cdef int kind, status
    if parts == NULL:
        status = defer_clear(keys, mask, seen) or before_clear(keys, mask)
    elif (status := adopt_sweep(keys)) != 0:
        return min(status, 0)
    elif parts.size == 0:
        status = defer_clear(keys, mask, seen)  # the state of a deleted key
    if status < 0:
        return status
    for kind in range(Kind.KIND_SET, Kind.KIND_LAST + 1):
        if mask >> kind & 1 and (
            head_find(&keys.head, kind) != NULL or (parts != NULL and head_find(&keys.theirs, kind) != NULL)
        ):
            status = _skips_sweep(keys, kind, parts)
            if status == 0:
                status = _sweep(keys, kind, seen, parts)
            if status < 0:
                return status
    return Status.OK


cdef int _skips_sweep(Keyspace keys, int kind, const Slice* parts) noexcept nogil:
    """1 if the collection is cleared and stays so, 0 if it is ready for `_sweep`, or an error."""
    cdef Reader r
    cdef Part part
    cdef int status
    if not head_is_cleared(&keys.head, kind):
        return 0
    if parts == NULL:
        return 1
    r = reader_of(parts[0])
    status = _next_of_kind(&r, kind, &part) or head_find(&keys.theirs, Kind.KIND_HIDDEN) != NULL
    return finish_clear(keys, kind) if status > 0 else status or 1


cdef int _sweep(Keyspace keys, int kind, const Seen* seen, const Slice* parts) noexcept nogil:
    """Join every element of one kind with a full state's encoded `parts`; NULL: with a clear."""
    if parts == NULL:
        return sweep_some(keys, kind, seen, NULL, NULL, INT64_MAX)
    cdef Slice hidden = slice_of(parts.data, parts.size if head_find(&keys.theirs, Kind.KIND_HIDDEN) else 0)
    cdef StateCursor theirs = StateCursor(reader_of(parts[0]), reader_of(hidden))
    choose_packing(keys, kind, parts.size)
    return sweep_some(keys, kind, seen, &theirs, NULL, INT64_MAX)


cdef int sweep_some(
    Keyspace keys, int kind, const Seen* seen, StateCursor* theirs, Buffer* place, int64_t budget
) noexcept nogil:
    """Both sides are sorted by name, and are walked together."""
    cdef Walk walk
    cdef StateCursor ahead
    cdef Part shown, hidden
    cdef Slice name, current
    cdef int order, side, has_shown = 0, has_hidden = 0, status = Status.OK
    cdef bint aligns = False
    if theirs != NULL:
        aligns = head_find(&keys.head, Kind.KIND_HIDDEN) != NULL or head_find(&keys.theirs, Kind.KIND_HIDDEN) != NULL
        aligns &= not (TRAITS[kind].hidden or has_dependent_writes(kind))
        ahead = theirs[0]
        has_shown, has_hidden = _next_of_kind(&ahead.shown, kind, &shown), _next_hidden(&ahead.hidden, kind, &hidden)
    cdef int at_mine = keys.walk_elements(kind, &walk)
    if at_mine == 0 and place != NULL:
        at_mine = put_bytes(&walk.edge, place.data, place.size)
    # A clear changes nothing in an element that is not live.
    walk.now_ms = live_elements_view(kind) if theirs == NULL else UNFILTERED
    at_mine = at_mine or walk_next(&walk, keys.lsm, &name)
    while min(at_mine, has_shown, has_hidden) >= 0 and (at_mine or has_shown or has_hidden):
        side = -1 if not has_hidden else 1 if not has_shown else slice_compare(shown.name, hidden.name)
        keys.name = shown.name if side <= 0 else hidden.name
        order = -1 if not (has_shown or has_hidden) else 1 if not at_mine else slice_compare(name, keys.name)
        keys.name = name if order <= 0 else keys.name
        if budget <= 0:
            place.size = 0
            status = put_bytes(place, keys.name.data, keys.name.size) or 1
            break
        budget -= SWEPT_ELEMENT_COST + keys.name.size
        if aligns:
            current = keys.name
            status = align_element(keys, kind, current, shown.value if order >= 0 >= side else empty_slice(), seen)
            keys.name = current
        element_clear(&keys.their_element)
        status = status or element_key(&keys.element_key, keys.loaded_key(), kind, keys.name)
        if order >= 0 >= side:
            status, budget = status or element_decode(&keys.their_element, shown.value), budget - shown.value.size
            theirs.shown = ahead.shown
            has_shown = _next_of_kind(&ahead.shown, kind, &shown)
        if order >= 0 <= side:
            status, budget = status or element_decode(&keys.element, hidden.value), budget - hidden.value.size
            status, theirs.hidden = status or add_side(&keys.their_element, &keys.element), ahead.hidden
            has_hidden = _next_hidden(&ahead.hidden, kind, &hidden)
        element_clear(&keys.element)
        if aligns:
            status = status or keys.load_element(kind, current)
        elif order <= 0:
            status = status or walk_element(&walk, keys.lsm, &keys.element) or 1
        status = min(status, 0) or min(merge_element(keys, kind, status > 0, seen), 0)
        if status < 0:
            break
        if order <= 0:
            at_mine = walk_next(&walk, keys.lsm, &name)
    walk_free(&walk, keys.lsm)
    return status or min(at_mine, has_shown, has_hidden, 0)


cdef int _next_hidden(Reader* r, int kind, Part* part) noexcept nogil:
    """As `_next_of_kind`, for the hidden side of an element. It gets the element's own name."""
    cdef int status
    while (status := part_next(r, part)) > 0:
        if part.tag == PART_ELEMENT_STATE and TRAITS[part.kind].hidden and part.name.data[0] >= kind:
            status, part.name = part.name.data[0] == kind, slice_of(part.name.data + 1, part.name.size - 1)
            break
    return status


cdef int _next_of_kind(Reader* r, int kind, Part* part) noexcept nogil:
    cdef int status
    while (status := part_next(r, part)) > 0:
        if part.tag == PART_ELEMENT_STATE and part.kind == kind:
            if not TRAITS[kind].hidden or part.name.data[0] >= ARCHIVED_RUN:
                break
    return status
