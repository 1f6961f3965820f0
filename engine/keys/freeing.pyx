"""Deferred clears; see freeing.pxd."""

from libc.stdint cimport INT64_MAX, int64_t, uint8_t

from everwrite.crdt.change cimport PART_CLEAR, PART_ELEMENT, Part, part_next, put_element_reset
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.digest cimport element_item, no_sum, sum_add
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.join cimport Seen, seen_covers
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    LEVELS_CLEARED, SPACE_ELEMENT, SPACE_FIELD_EXPIRY, SPACE_FREEING, SPACE_ORDER, SPACE_RANK, SPACE_USER, Collection,
    ContextWalk, Element, Kind, collection_key, context_next, context_walk, element_encode, element_free,
    element_has_increments, element_init, element_live, head_collection, head_count, head_encode, head_find,
    head_is_cleared, reset_row,
)
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.increment_hints cimport lacks_increments
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.lsm cimport Pin, pin_init, pin_release
from everwrite.storage.memtable cimport memtable_prefetch_slot
from everwrite.storage.walk cimport Walk, walk_free, walk_init, walk_next
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, get_bytes, get_slice, put_bytes,
    put_slice, put_u8, reader_left, reader_of, slice_equal, slice_of,
)
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status

cdef enum:
    DOOMED_BYTES_MAX = 8 << 10      # of the entry keys in one batch of removals


cdef bint reset_element(Element* element) noexcept nogil:
    cdef size_t i
    element.size = 0
    for i in range(element.row_count):
        reset_row(&element.rows[i])
    return element.row_count != 0


cdef int _put_task_key(Buffer* into, Slice key, int kind) noexcept nogil:
    into.size = 0
    if put_u8(into, SPACE_FREEING) | put_u8(into, <uint8_t>kind) | put_bytes(into, key.data, key.size):
        return Status.ERR_MEMORY
    return Status.OK


cdef bint clear_covers_context(Keyspace keys, int kind, const Seen* seen) noexcept nogil:
    cdef ContextWalk walk = context_walk(&keys.head, keys.key_horizon())
    cdef Dot dot
    if keys.background() == &keys.nothing:
        return False    # the rows may not cover the elements
    if not seen_covers(seen, head_find(&keys.head, kind).newest) and head_find(&keys.head, kind).newest.timestamp:
        return False    # nor do they cover an earlier part of the same change
    while context_next(&walk, &dot):
        dot.timestamp = min(dot.timestamp, head_find(&keys.head, kind).newest.timestamp)
        if not seen_covers(seen, dot):
            return False
    return True


cdef int _covers_element(Keyspace keys, int kind, Slice name, const Seen* seen, Reader* resets) noexcept nogil:
    """Whether a clear removes the writes of `keys.element`, and the next of `resets` its increments."""
    cdef Slice reset
    cdef size_t i
    for i in range(keys.element.size):
        if not seen_covers(seen, keys.element.dots[i].dot):
            return False
    if not element_has_increments(&keys.element):
        return True
    keys.encoded.size = 0
    if put_element_reset(&keys.encoded, kind, name, &keys.element):
        return Status.ERR_MEMORY
    reset = get_bytes(resets, keys.encoded.size)
    return not resets.failed and slice_equal(reset, buffer_slice(&keys.encoded))


cdef int _covers_elements(Keyspace keys, int kind, const Seen* seen, Slice resets) noexcept nogil:
    """Whether `resets` and a clear do to each element exactly what `reset_element` does. 1, 0, or an error."""
    cdef Reader r = reader_of(resets)
    cdef Walk walk
    cdef Slice name
    if resets.size == 0 and (not TRAITS[kind].counters or lacks_increments(keys)):
        if clear_covers_context(keys, kind, seen):
            return True
    cdef int covers = True, status = keys.walk_elements(kind, &walk)
    walk.now_ms = live_elements_view(kind)
    while status >= 0 and covers > 0 and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        covers = walk_element(&walk, keys.lsm, &keys.element) or _covers_element(keys, kind, name, seen, &r)
    walk_free(&walk, keys.lsm)
    return status if status < 0 else covers if covers <= 0 else reader_left(&r) == 0


cdef int _mark_cleared(Keyspace keys, int kind) noexcept nogil:
    cdef Collection* held = head_collection(&keys.head, kind)
    held.count, held.levels = 0, LEVELS_CLEARED
    held.tally.items = held.tally.size = held.tally.marks = 0
    if TRAITS[kind].ttls:
        keys.head.field_deadline = 0
    keys.all_freed = False
    keys.sizes.growth, keys.sizes.cleared = 0, True
    return _put_task_key(&keys.encoded, keys.loaded_key(), kind) or keys.lsm.put(
        buffer_slice(&keys.encoded), empty_slice()
    )


cdef int _sum_remaining(Keyspace keys) noexcept nogil:
    """Compute the head's checksum anew: it has one for the elements of all kinds."""
    cdef Walk walk
    cdef Slice name
    cdef int i, kind, status = Status.OK
    keys.head.sum = no_sum()
    for i in range(keys.head.collection_count):
        kind = keys.head.collections[i].kind
        status = keys.walk_elements(kind, &walk)
        while status == Status.OK:
            status = walk_next(&walk, keys.lsm, &name)
            if status <= 0:
                break
            status = walk_element(&walk, keys.lsm, &keys.element)
            sum_add(&keys.head.sum, element_item(&keys.element, kind, name))
        walk_free(&walk, keys.lsm)
        if status < 0:
            break
    return status


cdef inline bint _is_deferrable(Keyspace keys, int kind) noexcept nogil:
    return keys.defers_clears and TRAITS[kind].large and head_count(&keys.head, kind) >= DEFERRED_ELEMENTS_MIN


cdef int _defer_kinds(Keyspace keys, int mask, const Seen* seen, int reset_kind, Slice resets) noexcept nogil:
    cdef bint marked = False
    cdef int i, kind, status
    for i in range(keys.head.collection_count):
        kind = keys.head.collections[i].kind
        if not (mask >> kind & 1 and _is_deferrable(keys, kind)):
            continue
        # The TTL of a live field is looked up without the head.
        if TRAITS[kind].ttls and not head_is_cleared(&keys.head, TRAITS[kind].type_kind):
            continue
        status = _covers_elements(keys, kind, seen, resets if kind == reset_kind else empty_slice())
        if status > 0:
            marked, status = True, _mark_cleared(keys, kind)
        if status < 0:
            return status
    return _sum_remaining(keys) if marked else Status.OK


cdef int defer_clear(Keyspace keys, int mask, const Seen* seen) noexcept nogil:
    return _defer_kinds(keys, mask, seen, Kind.KIND_NONE, empty_slice())


cdef int defer_resets(Keyspace keys, int kind, const uint8_t* first, Reader* parts, Dot dot) noexcept nogil:
    cdef Reader clear = parts[0], ahead = parts[0]
    cdef Part part
    cdef Seen seen
    cdef int status
    if not _is_deferrable(keys, kind):
        return 0
    while (status := part_next(&ahead, &part)) == 1 and part.tag == PART_ELEMENT:
        clear = ahead
    if status != 1 or part.tag != PART_CLEAR:
        return 0
    seen = Seen(NULL, 0, part.dots, part.dot_count, True, dot)
    status = _defer_kinds(keys, part.kind, &seen, kind, slice_of(first, clear.at - first))
    if status < 0 or not head_is_cleared(&keys.head, kind):
        return status
    parts[0] = clear
    return 1


cdef inline bint _has_space(int kind, int space) noexcept nogil:
    if space == SPACE_RANK:
        return TRAITS[kind].ranked
    if space == SPACE_ORDER:
        return TRAITS[kind].scored
    return space == SPACE_ELEMENT or (space == SPACE_FIELD_EXPIRY and TRAITS[kind].ttls)


cdef int _remove_doomed(Keyspace keys, Buffer* doomed) noexcept nogil:
    cdef Reader entries = reader_of(buffer_slice(doomed))
    cdef int status = Status.OK
    while status == Status.OK and reader_left(&entries):
        status = keys.lsm.remove(get_slice(&entries))
    doomed.size = 0
    return status


cdef inline int _doom_entry(Keyspace keys, Slice entry, Buffer* doomed) noexcept nogil:
    """Entries are removed in batches: after each new marker in the memtable, the walk would have to seek again."""
    memtable_prefetch_slot(keys.lsm.active, hash64(entry, keys.lsm.seed))
    return put_slice(doomed, entry) or (_remove_doomed(keys, doomed) if doomed.size > DOOMED_BYTES_MAX else Status.OK)


cdef int _free_counted(Keyspace keys, const Walk* walk, Element* element, Buffer* doomed) noexcept nogil:
    """Free an element that may have counters. Their floors stay until garbage collection."""
    cdef int status = walk_element(walk, keys.lsm, element)
    if status < 0 or not element_live(element):
        return status
    if not reset_element(element):
        return _doom_entry(keys, keys.lsm.key(walk.it), doomed)
    keys.encoded.size = 0
    return element_encode(element, &keys.encoded) or keys.lsm.put(keys.lsm.key(walk.it), buffer_slice(&keys.encoded))


cdef int _free_space(Keyspace keys, int space, int kind, Buffer* position, int64_t* left) noexcept nogil:
    """Free up to `left` entries of the loaded key in a space, behind the entry key `position`, and update both."""
    cdef bint counted = space == SPACE_ELEMENT and TRAITS[kind].counters
    cdef Element element
    cdef Buffer doomed
    cdef Walk walk
    cdef Slice rest
    cdef int status = walk_init(&walk, keys.lsm) | collection_key(&walk.prefix, space, keys.loaded_key())
    if space == SPACE_ELEMENT or space == SPACE_RANK:
        status |= put_u8(&walk.prefix, <uint8_t>kind)
    walk.beyond_edge = position.size and position.data[0] == space
    rest = buffer_slice(position if walk.beyond_edge else &walk.prefix)
    status = Status.ERR_MEMORY if status | put_bytes(&walk.edge, rest.data, rest.size) else Status.OK
    element_init(&element)
    buffer_init(&doomed)
    while status >= 0 and left[0] and (status := walk_next(&walk, keys.lsm, &rest)) > 0:
        rest, position.size = keys.lsm.key(walk.it), 0
        status = put_bytes(position, rest.data, rest.size) or (
            _free_counted(keys, &walk, &element, &doomed) if counted else _doom_entry(keys, rest, &doomed)
        )
        left[0] -= 1
    # Also after a miss, since `position` is behind them.
    status = _remove_doomed(keys, &doomed) or status
    buffer_free(&doomed)
    element_free(&element)
    walk_free(&walk, keys.lsm)
    return min(status, 0)


cdef int _free_collection(Keyspace keys, int kind, int64_t* left) noexcept nogil:
    """Free up to `left` entries of the loaded key's cleared collection, and subtract them.

    1: it is done, and has lost its mark; 0: more is left, also after a read that has missed; or an error.
    """
    cdef Buffer task, position
    cdef Pin pin
    cdef Slice stored
    cdef int64_t limit = left[0]
    cdef int space, status
    buffer_init(&task)
    buffer_init(&position)
    pin_init(&pin)
    status = _put_task_key(&task, keys.loaded_key(), kind)
    if status == Status.OK:
        # The task holds the last entry key that was freed, so that no step passes over the deletion markers of others.
        status = keys.lsm.get(buffer_slice(&task), &pin, &stored)
    if status == 1 and put_bytes(&position, stored.data, stored.size):
        status = Status.ERR_MEMORY
    pin_release(&pin)
    for space in range(position.data[0] if position.size else <int>SPACE_ELEMENT, SPACE_FIELD_EXPIRY + 1):
        if status >= 0 and left[0] and _has_space(kind, space):
            status = _free_space(keys, space, kind, &position, left)
    if status >= 0 and left[0]:
        head_collection(&keys.head, kind).levels = 0
        status = keys.lsm.remove(buffer_slice(&task)) or 1
    elif status >= 0 or (status == Status.ERR_MISSED and left[0] < limit):
        status = keys.lsm.put(buffer_slice(&task), buffer_slice(&position))
    buffer_free(&task)
    buffer_free(&position)
    return status


cdef int finish_clear(Keyspace keys, int kind) noexcept nogil:
    cdef int64_t left = INT64_MAX
    cdef int status = _free_collection(keys, kind, &left) if head_is_cleared(&keys.head, kind) else 1
    if status == 0:
        return Status.ERR_MISSED
    return finish_clear(keys, Kind.KIND_FIELD_TTL) if status >= 0 and TRAITS[kind].expiring else min(status, 0)


cdef int _run_task(Keyspace keys, Slice task, int limit) noexcept nogil:
    """Go on with the collection that an entry key of SPACE_FREEING names. Returns the work done, or an error."""
    cdef int kind = task.data[1]
    cdef int64_t left = limit
    cdef int status = keys.load(SPACE_USER, slice_of(task.data + 2, task.size - 2))
    if status < 0:
        return status
    if not head_is_cleared(&keys.head, kind):
        # The key has been purged with its partition.
        return min(keys.lsm.remove(task), 0) or 1
    status = _free_collection(keys, kind, &left)
    if status == 1:
        keys.encoded.size = 0
        status = head_encode(&keys.head, &keys.encoded)
        if status >= 0:
            status = keys.lsm.put(buffer_slice(&keys.key), buffer_slice(&keys.encoded))
    return status if status < 0 else max(limit - <int>left, 1)


cdef int op_free(Keyspace keys, int limit) noexcept nogil:
    cdef Walk walk
    cdef Slice rest
    cdef int done = 0, status
    if keys.errors.failed or keys.errors.refused:
        return 0
    status = walk_init(&walk, keys.lsm) | put_u8(&walk.prefix, SPACE_FREEING) | put_u8(&walk.edge, SPACE_FREEING)
    status = Status.ERR_MEMORY if status else Status.OK
    while status >= 0 and done < limit and not keys.lsm.cache.attempt.missed:
        status = walk_next(&walk, keys.lsm, &rest)
        if status <= 0:
            keys.all_freed = status == 0
            break
        status = _run_task(keys, keys.lsm.key(walk.it), limit - done)
        done += max(status, 0)
    walk_free(&walk, keys.lsm)
    return keys.errors.fail(status) if status < 0 and status != Status.ERR_MISSED else done


cdef int free_key(Keyspace keys, Slice entry_key, int limit) noexcept nogil:
    cdef Slice key = slice_of(entry_key.data + 1, entry_key.size - 1)
    cdef Buffer task
    cdef int i, kind, status = keys.load(entry_key.data[0], key)
    for i in range(keys.head.collection_count if status >= 0 else 0):
        kind = keys.head.collections[i].kind
        if head_is_cleared(&keys.head, kind):
            buffer_init(&task)
            status = _put_task_key(&task, key, kind) or _run_task(keys, buffer_slice(&task), limit)
            buffer_free(&task)
            return keys.errors.fail(status) if status < 0 and status != Status.ERR_MISSED else status
    return min(status, 0)
