"""The index of ranks; see ranks.pxd for its entries and invariants."""

from libc.stdint cimport UINT64_MAX, uint8_t, uint64_t

from everwrite.crdt.element_cursor cimport aim_at_elements, aim_at_order, walk_element
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    SPACE_RANK, Collection, collection_key, element_free, element_init, element_live, head_collection, head_count,
    head_decode, head_encode, head_find,
)
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.atomic cimport UndoableStep, undoable_begin, undoable_end
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.lsm cimport UNFILTERED, pin_release
from everwrite.storage.walk cimport Walk, walk_free, walk_init, walk_next, walk_prepare, walk_use_map
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_slice, load_u64, put_bytes, put_u8, slice_compare, slice_equal, slice_of, store_u64,
)
from everwrite.util.key_order cimport common_prefix, key_head
from everwrite.util.status cimport Status, fault_corrupt


cdef inline Slice _start() noexcept nogil:
    """The place that lies before all others."""
    return slice_of(NULL, 0)


cdef inline Slice _past_all() noexcept nogil:
    """No place begins with eight such bytes: scores stay below, and positions and paths begin with smaller ones."""
    return slice_of(b"\xff\xff\xff\xff\xff\xff\xff\xff", 8)


cdef inline int _keep(Buffer* into, Slice place) noexcept nogil:
    into.size = 0
    return Status.OK if put_bytes(into, place.data, place.size) == 0 else Status.ERR_MEMORY


cdef int _broken() noexcept nogil:
    return fault_corrupt(b"key state", 0, b"the index of ranks doesn't fit the order of the elements")


cdef int _span_key(Buffer* into, Slice key, int kind, int level, Slice place) noexcept nogil:
    cdef int failed = collection_key(into, SPACE_RANK, key) | put_u8(into, <uint8_t>kind)
    return failed | put_u8(into, <uint8_t>level) | put_bytes(into, place.data, place.size)


# ---- walking along a level ----


cdef void _level_open(Level* at) noexcept nogil:
    walk_prepare(&at.walk)
    element_init(&at.element)


cdef void _level_close(Keyspace keys, Level* at) noexcept nogil:
    walk_free(&at.walk, keys.lsm)
    element_free(&at.element)


cdef int _level_aim(Keyspace keys, Level* at, int kind, int level, Slice place) noexcept nogil:
    cdef Slice key = keys.loaded_key()
    cdef Buffer* prefix = &at.walk.prefix
    cdef int status
    at.counted = level > 0
    # A removed number of a document keeps an entry for the floors of its increments.
    at.walk.now_ms = live_elements_view(kind) if TRAITS[kind].positional and level == 0 else UNFILTERED
    if level:
        status = walk_use_map(&at.walk, keys.lsm) or _span_key(prefix, key, kind, level, _start())
        status = status or put_bytes(&at.walk.edge, prefix.data, prefix.size)
    elif TRAITS[kind].scored:
        status = aim_at_order(&at.walk, keys.lsm, key, &keys.head)
    else:
        status = aim_at_elements(&at.walk, keys.lsm, key, &keys.head, kind)
    return status or put_bytes(&at.walk.edge, place.data, place.size)


cdef int _level_move(Keyspace keys, Level* at, bint reverse) noexcept nogil:
    cdef Slice value
    cdef int status
    at.walk.reverse = reverse
    status = walk_next(&at.walk, keys.lsm, &at.place)
    while status > 0 and at.walk.now_ms != UNFILTERED:
        status = walk_element(&at.walk, keys.lsm, &at.element) or 1
        if status < 0 or element_live(&at.element):
            break
        status = walk_next(&at.walk, keys.lsm, &at.place)
    if status <= 0:
        return status
    at.count = 1
    if at.counted:
        value = keys.lsm.value(at.walk.it)
        if value.size != 8:
            return _broken()
        at.count = load_u64(value.data)
    keys.order.rank_steps += 1
    return 1


# All of them: 1 standing, 0 the level ends there, negative error.
# first one >= place
cdef int _level_from(Keyspace keys, Level* at, int kind, int level, Slice place) noexcept nogil:
    cdef int status = _level_aim(keys, at, kind, level, place)
    return status if status < 0 else _level_move(keys, at, False)


# last one <= place
cdef int _level_back_from(Keyspace keys, Level* at, int kind, int level, Slice place) noexcept nogil:
    cdef int status = _level_aim(keys, at, kind, level, place)
    return status if status < 0 else _level_move(keys, at, True)


# last one < place
cdef int _level_before(Keyspace keys, Level* at, int kind, int level, Slice place) noexcept nogil:
    cdef int status = _level_back_from(keys, at, kind, level, place)
    return _level_previous(keys, at) if status == 1 and slice_compare(at.place, place) == 0 else status


cdef inline int _level_next(Keyspace keys, Level* at) noexcept nogil:
    return _level_move(keys, at, False)


cdef inline int _level_previous(Keyspace keys, Level* at) noexcept nogil:
    return _level_move(keys, at, True)


# ---- questions ----


cdef int rank_of(Keyspace keys, int kind, Slice place, uint64_t* rank) noexcept nogil:
    cdef Level at
    cdef Buffer* start = &keys.order.span_start
    cdef Buffer* end = &keys.order.span_end
    cdef uint64_t count = 0
    cdef int level = _rank_ready(keys, kind)
    cdef int status = min(level, 0) or _keep(start, _start()) or _keep(end, _past_all())
    rank[0] = 0
    _level_open(&at)
    while level >= 0 and status >= 0:
        if _is_near_end(buffer_slice(start), place, buffer_slice(end)):
            status = _pass_from_end(keys, &at, kind, level, place, rank, &count)
        else:
            status = _pass_from_start(keys, &at, kind, level, place, rank, &count)
        level -= 1
    _level_close(keys, &at)
    rank[0] += count
    return min(status, 0)


cdef bint _is_near_end(Slice start, Slice place, Slice end) noexcept nogil:
    """Whether a place is probably in the second half of a span: by interpolation, unless one side is open."""
    if start.size == 0 or slice_equal(end, _past_all()):
        return start.size != 0
    cdef size_t shared = common_prefix(start, end, start.size)
    return key_head(place, shared) - key_head(start, shared) > key_head(end, shared) - key_head(place, shared)


# Both narrow the span from span_start to span_end, which has *count elements, to its last step that begins before
# `place`, and add the elements before that step to *rank. Without such a step, *count becomes 0.
cdef int _pass_from_start(
    Keyspace keys, Level* at, int kind, int level, Slice place, uint64_t* rank, uint64_t* count
) noexcept nogil:
    cdef int status = _level_from(keys, at, kind, level, buffer_slice(&keys.order.span_start))
    if status == 0 and level:
        return _broken()
    count[0] = 0
    while status == 1 and slice_compare(at.place, place) < 0:
        rank[0] += count[0]
        count[0] = at.count
        status = (level and _keep(&keys.order.span_start, at.place)) or _level_next(keys, at)
    return _keep(&keys.order.span_end, at.place) if status == 1 else status


cdef int _pass_from_end(
    Keyspace keys, Level* at, int kind, int level, Slice place, uint64_t* rank, uint64_t* count
) noexcept nogil:
    cdef int status = _level_before(keys, at, kind, level, buffer_slice(&keys.order.span_end))
    while status == 1 and at.count <= count[0] and slice_compare(at.place, place) >= 0:
        count[0] -= at.count
        status = (level and _keep(&keys.order.span_end, at.place)) or _level_previous(keys, at)
    if status < 0 or count[0] == 0:
        return status
    if status == 0 or at.count > count[0]:
        return _broken()
    rank[0] += count[0] - at.count
    count[0] = at.count
    return _keep(&keys.order.span_start, at.place)


cdef int rank_find(Keyspace keys, int kind, uint64_t rank) noexcept nogil:
    cdef Level at
    cdef uint64_t count = head_count(&keys.head, kind)
    cdef int level = 0
    cdef int status
    if rank >= count:
        return 0
    if rank >= NEAR and count - rank > NEAR:
        level = _rank_ready(keys, kind)
        if level < 0:
            return level
    _level_open(&at)
    status = _find_below(keys, &at, kind, level, rank, count)
    if status == 1:
        status = 1 if _keep(&keys.order.place_found, at.place) == Status.OK else Status.ERR_MEMORY
    _level_close(keys, &at)
    # The head counts more elements than the order has.
    return status if status else _broken()


cdef int _find_below(Keyspace keys, Level* at, int kind, int level, uint64_t rank, uint64_t count) noexcept nogil:
    """Down the levels to the element, through each span from its nearer end. The walk stands on it at the end."""
    cdef Buffer* start = &keys.order.span_start
    cdef Buffer* end = &keys.order.span_end
    cdef int status = _keep(start, _start()) or _keep(end, _past_all()) or 1
    while status == 1:
        if rank <= count // 2:
            status = _find_from_start(keys, at, kind, level, &rank)
        else:
            status = _find_from_end(keys, at, kind, level, &rank, count)
        if status != 1 or level == 0:
            break
        count = at.count
        status = _keep(start, at.place) or 1
        if status == 1 and rank > count // 2:
            status = _level_next(keys, at)
            if status >= 0:
                status = _keep(end, at.place if status else _past_all()) or 1
        level -= 1
    return status


cdef int _find_from_start(Keyspace keys, Level* at, int kind, int level, uint64_t* rank) noexcept nogil:
    """Stand on the step that holds `rank`, counted from span_start, and make that the rank within the step."""
    cdef int status = _level_from(keys, at, kind, level, buffer_slice(&keys.order.span_start))
    while status == 1 and rank[0] >= at.count:
        rank[0] -= at.count
        status = _level_next(keys, at)
    return status


cdef int _find_from_end(Keyspace keys, Level* at, int kind, int level, uint64_t* rank, uint64_t count) noexcept nogil:
    """The same backwards from span_end, before which the span has `count` elements."""
    cdef int status = _level_before(keys, at, kind, level, buffer_slice(&keys.order.span_end))
    while status == 1 and count - rank[0] > at.count:
        count -= at.count
        status = _level_previous(keys, at)
    if status == 1:
        rank[0] = at.count - (count - rank[0])
    return status


# ---- making it, and letting go of it ----


cdef int _rank_ready(Keyspace keys, int kind) noexcept nogil:
    """How many levels the index has, which is made when it is worth it; 0: walk along the elements."""
    cdef const Collection* held = head_find(&keys.head, kind)
    cdef int status
    if held == NULL or keys.order.ranks_off:
        return 0
    if held.levels or held.count < RANKED_FROM or keys.errors.refused:
        return held.levels
    cdef UndoableStep step = undoable_begin(keys)
    status = undoable_end(keys, step, _rank_make(keys, kind))
    if status < 0:
        return status
    held = head_find(&keys.head, kind)
    return held.levels if held != NULL else _broken()


cdef int _rank_make(Keyspace keys, int kind) noexcept nogil:
    cdef Level at
    cdef Collection* held
    cdef uint64_t spans = 0
    cdef int level = 0
    cdef int status = Status.OK
    _level_open(&at)
    while status == Status.OK:
        level += 1
        status = _rank_make_level(keys, &at, kind, level, &spans)
        if spans <= SPAN_MAX:
            break
    _level_close(keys, &at)
    if status == Status.ERR_MISSED:
        return status
    held = head_collection(&keys.head, kind)
    if status < 0 or held == NULL:
        # Entries that no head tells of must not stay.
        keys.lsm.cache.allow_misses(False)
        if rank_drop(keys, kind) < 0:
            return keys.errors.fail(Status.ERR_MEMORY)
        return status if status < 0 else Status.ERR_MEMORY
    held.levels = level
    keys.order.ranks_made += 1
    if held.count >= RANKED_LARGE:
        keys.order.ranks_unlogged = True
    status = put_ranked_head(keys)
    return keys.errors.fail(status) if status < 0 else Status.OK


cdef int _rank_make_level(Keyspace keys, Level* at, int kind, int level, uint64_t* spans) noexcept nogil:
    cdef uint64_t steps = 0
    cdef uint64_t elements = 0
    cdef uint64_t total = 0
    cdef int status = _level_from(keys, at, kind, level - 1, _start())
    spans[0] = 0
    keys.order.span_start.size = 0
    while status == 1:
        if steps == SPAN_JOINED:
            status = _put_span(keys, kind, level, buffer_slice(&keys.order.span_start), elements)
            status = status or _keep(&keys.order.span_start, at.place)
            if status < 0:
                break
            spans[0] += 1
            steps = 0
            elements = 0
        steps += 1
        elements += at.count
        total += at.count
        status = _level_next(keys, at)
    if status < 0:
        return status
    spans[0] += 1
    if total != head_count(&keys.head, kind):
        return _broken()
    return _put_span(keys, kind, level, buffer_slice(&keys.order.span_start), elements)


cdef int put_ranked_head(Keyspace keys) noexcept nogil:
    cdef Slice stored
    cdef int status
    keys.encoded.size = 0
    if head_encode(&keys.head, &keys.encoded) < 0:
        return Status.ERR_MEMORY
    status = keys.lsm.put(buffer_slice(&keys.key), buffer_slice(&keys.encoded))
    if status < 0:
        return status
    # The head's value lies where it was stored, which may be elsewhere now.
    pin_release(&keys.pin)
    status = keys.lsm.get(buffer_slice(&keys.key), &keys.pin, &stored)
    return head_decode(&keys.head, stored) if status > 0 else (status if status < 0 else _broken())


cdef int rank_drop(Keyspace keys, int kind) noexcept nogil:
    cdef Walk walk
    cdef Slice rest
    cdef Collection* held = head_collection(&keys.head, kind)
    cdef int failed = walk_init(&walk, keys.lsm)
    cdef int status = Status.OK
    failed |= collection_key(&walk.prefix, SPACE_RANK, keys.loaded_key())
    failed |= put_u8(&walk.prefix, <uint8_t>kind)
    failed |= put_bytes(&walk.edge, walk.prefix.data, walk.prefix.size)
    if failed or held == NULL:
        status = Status.ERR_MEMORY
    else:
        held.levels = 0
    while status == Status.OK:
        status = walk_next(&walk, keys.lsm, &rest)
        if status <= 0:
            break
        status = keys.lsm.remove(keys.lsm.key(walk.it))
    walk_free(&walk, keys.lsm)
    return status


# ---- keeping it ----


cdef int rank_note(Keyspace keys, int kind, Slice place, int difference) noexcept nogil:
    cdef const Collection* held = head_find(&keys.head, kind)
    cdef Level at
    cdef uint64_t lowest = 0
    cdef int status
    if held == NULL or held.levels == 0 or keys.order.ranks_off:
        return Status.OK
    if held.count < RANKED_UNTIL:
        return rank_drop(keys, kind)
    _level_open(&at)
    status = _note_spans(keys, &at, kind, held.levels, place, difference, &lowest)
    if status == Status.OK:
        if difference > 0 and lowest > SPAN_MAX:
            status = _split(keys, &at, kind, place)
        elif difference < 0 and lowest < SPAN_MIN:
            status = _join(keys, &at, kind, place)
    _level_close(keys, &at)
    return status


cdef int _note_spans(
    Keyspace keys, Level* at, int kind, int levels, Slice place, int difference, uint64_t* lowest
) noexcept nogil:
    """Count on every level; *lowest is then how many elements the span of level 1 has."""
    cdef uint8_t count[8]
    cdef int level
    cdef int status
    for level in range(levels, 0, -1):
        status = _level_back_from(keys, at, kind, level, place)
        if status == 0 or (status == 1 and difference < 0 and at.count == 0):
            return _broken()
        if status < 0:
            return status
        lowest[0] = at.count + <uint64_t>difference
        store_u64(count, lowest[0])
        status = keys.lsm.put(keys.lsm.key(at.walk.it), slice_of(count, 8))
        if status < 0:
            return status
    return Status.OK


cdef int _put_span(Keyspace keys, int kind, int level, Slice place, uint64_t count) noexcept nogil:
    cdef uint8_t value[8]
    store_u64(value, count)
    if _span_key(&keys.order.rank_entry, keys.loaded_key(), kind, level, place) != 0:
        return Status.ERR_MEMORY
    return keys.lsm.put(buffer_slice(&keys.order.rank_entry), slice_of(value, 8))


cdef int _remove_span(Keyspace keys, int kind, int level, Slice place) noexcept nogil:
    if _span_key(&keys.order.rank_entry, keys.loaded_key(), kind, level, place) != 0:
        return Status.ERR_MEMORY
    return keys.lsm.remove(buffer_slice(&keys.order.rank_entry))


cdef int _is_span(Keyspace keys, Level* at, int kind, int level, Slice place) noexcept nogil:
    """Whether a span of this level begins at the place: 1, 0 or an error."""
    cdef int status = _level_from(keys, at, kind, level, place)
    return status if status <= 0 else slice_compare(at.place, place) == 0


cdef int _measure(
    Keyspace keys, Level* at, int kind, int level, const Extent* extent, uint64_t upto, uint64_t* steps,
    uint64_t* elements
) noexcept nogil:
    """Count up to `upto` steps of a span of this level. The walk stands on the next one, if there is one."""
    cdef int status = _level_from(keys, at, kind, level - 1, extent.first)
    steps[0] = 0
    elements[0] = 0
    while status == 1 and steps[0] < upto and (extent.open or slice_compare(at.place, extent.end) < 0):
        steps[0] += 1
        elements[0] += at.count
        status = _level_next(keys, at)
    return status if status < 0 else Status.OK


cdef int _extent(Keyspace keys, Level* at, Buffer* first, Buffer* end, Extent* extent) noexcept nogil:
    """The extent of the span that the walk stands on; its places are kept in the buffers."""
    cdef int status = _keep(first, at.place)
    extent.elements = at.count
    if status == Status.OK:
        status = _level_next(keys, at)
        if status == 1 and _keep(end, at.place) < 0:
            status = Status.ERR_MEMORY
    extent.open = status == 0
    extent.first = buffer_slice(first)
    extent.end = buffer_slice(end)
    return status if status < 0 else Status.OK


cdef int _split(Keyspace keys, Level* at, int kind, Slice place) noexcept nogil:
    """Split the spans around a place that have too many steps, level by level."""
    cdef int levels = head_find(&keys.head, kind).levels
    cdef int level = 0
    cdef int status = 1
    while status == 1 and level <= levels:
        level += 1
        status = _split_level(keys, at, kind, level, levels, place)
    return status if status < 0 else Status.OK


cdef int _split_level(Keyspace keys, Level* at, int kind, int level, int levels, Slice place) noexcept nogil:
    """1 when the span of the level was split, 0 when it has room. Above the highest level, one span holds that."""
    cdef Extent whole
    cdef uint64_t steps
    cdef uint64_t elements
    cdef uint64_t before
    cdef int status
    if level > levels:
        whole.first = _start()
        whole.open = True
    else:
        status = _level_back_from(keys, at, kind, level, place)
        if status <= 0:
            return status if status < 0 else _broken()
        status = _extent(keys, at, &keys.order.span_start, &keys.order.span_end, &whole)
        if status < 0:
            return status
    status = _measure(keys, at, kind, level, &whole, UINT64_MAX, &steps, &elements)
    if status < 0 or steps <= SPAN_MAX:
        return status
    status = _measure(keys, at, kind, level, &whole, steps // 2, &steps, &before)
    status = status or _keep(&keys.order.span_middle, at.place)
    status = status or _put_span(keys, kind, level, whole.first, before)
    status = status or _put_span(keys, kind, level, buffer_slice(&keys.order.span_middle), elements - before)
    if status == Status.OK and level > levels:
        head_collection(&keys.head, kind).levels = level
    return status if status < 0 else 1


cdef int _join(Keyspace keys, Level* at, int kind, Slice place) noexcept nogil:
    """Join the spans around a place that have too few steps to neighbours, level by level."""
    cdef int levels = head_find(&keys.head, kind).levels
    cdef int level = 0
    cdef int status = 1
    while status == 1 and level < levels:
        level += 1
        status = _join_level(keys, at, kind, level, levels, place)
    if status != 1 or levels == 1:
        return status if status < 0 else Status.OK
    # Something on the highest level was joined: is it needed any more?
    status = _level_from(keys, at, kind, levels, _start())
    if status == 1:
        status = _level_next(keys, at)
    if status != 0:
        return status if status < 0 else Status.OK
    head_collection(&keys.head, kind).levels = levels - 1
    return _remove_span(keys, kind, levels, _start())


cdef int _join_level(Keyspace keys, Level* at, int kind, int level, int levels, Slice place) noexcept nogil:
    """1 when the span of the level was joined to a neighbour, 0 when not."""
    cdef Extent span
    cdef Extent other
    cdef uint64_t steps
    cdef int status = _level_back_from(keys, at, kind, level, place)
    if status <= 0:
        return status if status < 0 else _broken()
    status = _extent(keys, at, &keys.order.span_start, &keys.order.span_end, &span)
    status = status or _steps(keys, at, kind, level, &span, &steps)
    if status < 0 or steps >= SPAN_MIN:
        return status
    if not span.open:
        status = _under_one(keys, at, kind, level, levels, span.end)
        if status == 1:
            status = _level_from(keys, at, kind, level, span.end)
            if status == 1:
                status = _extent(keys, at, &keys.order.span_end, &keys.order.span_middle, &other)
                if status == Status.OK:
                    span.end = other.first
                    status = _join_two(keys, at, kind, level, &span, &other, steps, &other)
        if status != 0:
            return status
    if span.first.size == 0:
        return 0
    status = _under_one(keys, at, kind, level, levels, span.first)
    if status == 1:
        status = _level_before(keys, at, kind, level, span.first)
        if status == 1:
            status = _extent(keys, at, &keys.order.span_middle, &keys.order.span_end, &other)
            status = status or _join_two(keys, at, kind, level, &other, &span, steps, &other)
    return status


cdef int _under_one(Keyspace keys, Level* at, int kind, int level, int levels, Slice place) noexcept nogil:
    """Whether the span that begins at the place, and the one before it, are steps of the same span."""
    cdef int status
    if level == levels:
        return 1
    status = _is_span(keys, at, kind, level + 1, place)
    return status if status < 0 else status == 0


cdef int _steps(Keyspace keys, Level* at, int kind, int level, const Extent* span, uint64_t* steps) noexcept nogil:
    cdef uint64_t elements
    steps[0] = span.elements
    if level == 1:
        return Status.OK
    return _measure(keys, at, kind, level, span, UINT64_MAX, steps, &elements)


cdef int _join_two(
    Keyspace keys, Level* at, int kind, int level, const Extent* left, const Extent* right, uint64_t steps,
    const Extent* other
) noexcept nogil:
    """Join two spans, of which one is `other` and the other one has so many steps, unless they are too many."""
    cdef uint64_t others
    cdef int status = _steps(keys, at, kind, level, other, &others)
    if status < 0 or steps + others > SPAN_JOINED:
        return status
    status = _remove_span(keys, kind, level, right.first)
    status = status or _put_span(keys, kind, level, left.first, left.elements + right.elements)
    return status if status < 0 else 1
