"""Operations on Bloom filters; see filters.pxd."""

from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t
from libc.stdlib cimport qsort

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.clock cimport Vector, vector_covers
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.state cimport Element, ElementDot, Kind, head_count, head_find
from everwrite.keys.delete_wins cimport may_yield
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element, put_removals
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.bloom.cardinality cimport filter_cardinality
from everwrite.types.bloom.fingerprints cimport (
    FingerprintRun, fingerprints_decode, fingerprints_encode, fingerprints_have, fingerprints_open,
)
from everwrite.types.bloom.layers cimport (
    BLOCK_NAME_MAX, FilterParameters, ItemHash, Layer, block_name, block_of_name, default_parameters, hash_block,
    hash_fingerprint, item_hash, layer_for, parameters_decode, parameters_encode, parameters_join, parameters_name,
    parameters_of_layer,
)
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_reserve, buffer_slice
from everwrite.util.status cimport Status

cdef enum:
    CHANGE_ITEMS_MAX = 1 << 20
    # Only items that were chosen to share a block make a longer run. It is not rewritten.
    ABSORBED_COUNT_MAX = 1 << 14
    BLOCK_ENTRY_BYTES = 24      # of a table's entry and its index, beside the key and the element's writes


cdef struct AddedItem:
    ItemHash hashed
    size_t index                # in the command
    # Of the fingerprint to write: that of the current layer, or for a repeat the one that was found.
    int depth
    int width
    bint repeats


cdef struct Adding:
    # Memory of one command.
    Buffer items                # each an AddedItem
    Buffer fingerprints         # each a uint64_t
    Buffer value


# ---- reading ----


cdef int _find_hash(Keyspace keys, ItemHash hashed, Layer* found) noexcept nogil:
    """1, and the depth and width of the fingerprint that matches; or 0."""
    cdef uint8_t name[BLOCK_NAME_MAX]
    cdef uint64_t depths = head_find(&keys.head, Kind.KIND_BLOOM).tally.marks
    cdef FingerprintRun run
    cdef int status, depth = 0
    cdef size_t i
    while depths:
        if depths & 1:
            status = keys.load_element(Kind.KIND_BLOOM, block_name(depth, hash_block(hashed, depth), name))
            if status < 0:
                return status
            for i in range(keys.element.size):
                if fingerprints_open(keys.element.dots[i].value, &run):
                    if fingerprints_have(&run, hash_fingerprint(hashed, depth, run.width)):
                        found.depth, found.width = depth, run.width
                        return 1
        depths, depth = depths >> 1, depth + 1
    return 0


cdef int filter_has(Keyspace keys, Slice item) noexcept nogil:
    cdef Layer found
    return _find_hash(keys, item_hash(item), &found)


cdef int _load_parameters(Keyspace keys, FilterParameters* parameters) noexcept nogil:
    """Of the loaded filter. 1, or 0 if they are not stored, because adds have survived a concurrent delete."""
    cdef FilterParameters other
    cdef bint found = False
    cdef size_t i
    cdef int status = keys.load_element(Kind.KIND_BLOOM, parameters_name())
    if status < 0:
        return status
    for i in range(keys.element.size):
        if parameters_decode(keys.element.dots[i].value, &other):
            if not found:
                parameters[0], found = other, True
            parameters_join(parameters, &other)
    return 1 if found else _infer_parameters(keys, parameters)


cdef int _infer_parameters(Keyspace keys, FilterParameters* parameters) noexcept nogil:
    """From the first block."""
    cdef Walk walk
    cdef Slice name
    cdef FingerprintRun run
    cdef uint64_t block
    cdef int depth, status = keys.walk_elements(Kind.KIND_BLOOM, &walk) or walk_next(&walk, keys.lsm, &name)
    parameters[0] = default_parameters()
    if status > 0 and (status := walk_element(&walk, keys.lsm, &keys.element)) >= 0 and keys.element.size:
        depth = block_of_name(name, &block)
        if depth >= 0 and fingerprints_open(keys.element.dots[0].value, &run):
            parameters[0] = parameters_of_layer(depth, run.width)
    walk_free(&walk, keys.lsm)
    return min(status, 0)


cdef int filter_info(Keyspace keys, FilterInfo* info) noexcept nogil:
    cdef int status = _load_parameters(keys, &info.parameters)
    if status < 0:
        return status
    info.items = filter_cardinality(keys)
    if info.items < 0:
        return <int>info.items
    info.size = head_find(&keys.head, Kind.KIND_BLOOM).tally.size
    info.size += head_count(&keys.head, Kind.KIND_BLOOM) * (BLOCK_ENTRY_BYTES + keys.key.size)
    cdef int64_t expansion = info.parameters.expansion, last = info.parameters.capacity
    info.capacity, info.filters = last, 1
    if expansion == 1:
        info.filters = max((info.items + last - 1) // last, 1)
        info.capacity = info.filters * last
    while expansion and info.capacity < info.items:
        last = last * expansion if last <= (INT64_MAX - info.capacity) // expansion else INT64_MAX - info.capacity
        info.capacity += last
        info.filters += 1
    return Status.OK


# ---- writing ----


cdef int _put_parameters(Keyspace keys, const FilterParameters* parameters, Buffer* value) noexcept nogil:
    value.size = 0
    return parameters_encode(parameters, value) or put_element(
        keys, Kind.KIND_BLOOM, parameters_name(), ELEMENT_WRITE, buffer_slice(value), 0, False
    )


cdef int op_filter_reserve(Keyspace keys, Slice key, const FilterParameters* parameters) noexcept nogil:
    cdef Buffer value
    cdef int status = keys.begin_as(key, Kind.KIND_BLOOM)
    if status != 0:
        return min(status, 0)
    buffer_init(&value)
    status = delta_begin(keys) or put_removals(keys, Kind.KIND_BLOOM) or _put_parameters(keys, parameters, &value)
    buffer_free(&value)
    return min(status or delta_end(keys), 0) or 1


cdef inline bint _may_race_delete(Keyspace keys) noexcept nogil:
    """Whether an add may survive a concurrent delete: between embedded stores, or a region's nodes at the level ONE."""
    if may_yield(keys):
        return False
    if keys.region_count != 1:
        return True
    cdef size_t size = keys.applied.size
    cdef uint64_t store_id = keys.own_origin >> 16
    # The vector is sorted by origin, which begins with the store's id.
    return size != 0 and (
        keys.applied.dots[0].origin >> 16 != store_id or keys.applied.dots[size - 1].origin >> 16 != store_id
    )


cdef size_t _sort_absorbable(Element* block, const AddedItem* item, uint64_t* counts) noexcept nogil:
    """Move the runs that the item's may absorb to the front, shortest first, and return how many they are."""
    cdef ElementDot write
    cdef FingerprintRun run
    cdef size_t i, at, sorted_size = 0
    # Newer writes are usually shorter, so this order needs few moves.
    for i in range(block.size // 2):
        block.dots[i], block.dots[block.size - 1 - i] = block.dots[block.size - 1 - i], block.dots[i]
    for i in range(block.size):
        write, at = block.dots[i], sorted_size
        if not fingerprints_open(write.value, &run) or run.count > <size_t>ABSORBED_COUNT_MAX:
            continue
        if run.width == item.width and run.repeats == item.repeats:
            while at and counts[at - 1] > run.count:
                block.dots[at], counts[at] = block.dots[at - 1], counts[at - 1]
                at -= 1
            block.dots[at], counts[at] = write, run.count
            sorted_size += 1
    return sorted_size


cdef size_t _keep_absorbed(Keyspace keys, const AddedItem* item, size_t new_count, uint64_t* counts) noexcept nogil:
    """Leave the block's writes that a run of `new_count` absorbs, and return the size of their union at most.

    Afterwards each run is longer than all shorter ones of its group together. `counts` has room for each write.

    An absorbed run gets a new dot, and so survives a concurrent delete. Stable runs therefore are a group of their
    own. An add that is concurrent with a delete is not stable before that arrives, so it makes none of them due.
    """
    cdef Element* block = &keys.element
    cdef const Vector* horizon = keys.key_horizon() if _may_race_delete(keys) else &keys.nothing
    cdef size_t i, sorted_size = _sort_absorbable(block, item, counts), absorbed_total = new_count
    cdef size_t totals[2]       # these two by whether the runs are stable
    cdef size_t ends[2]
    cdef int group
    totals[0], totals[1], ends[0], ends[1] = new_count, 0, 0, 0
    for i in range(sorted_size):
        group = vector_covers(horizon, block.dots[i].dot.origin, block.dots[i].dot.timestamp) != 0
        if counts[i] <= totals[group]:
            ends[group] = i + 1
        totals[group] += counts[i]
    block.size = 0
    for i in range(max(ends[0], ends[1])):
        group = vector_covers(horizon, block.dots[i].dot.origin, block.dots[i].dot.timestamp) != 0
        if i < ends[group]:
            block.dots[block.size] = block.dots[i]
            block.size += 1
            absorbed_total += counts[i]
    return absorbed_total


cdef size_t _unite(const uint64_t* a, size_t a_count, const uint64_t* b, size_t b_count, uint64_t* into) noexcept nogil:
    cdef size_t i = 0, j = 0, count = 0
    cdef uint64_t least
    while i < a_count or j < b_count:
        if j == b_count or (i < a_count and a[i] <= b[j]):
            least, i = a[i], i + 1
        else:
            least, j = b[j], j + 1
        # Also drops what is out of order in a malformed run.
        if count == 0 or least > into[count - 1]:
            into[count] = least
            count += 1
    return count


cdef int _put_block(Keyspace keys, Adding* adding, const AddedItem* items, size_t count) noexcept nogil:
    """The part that adds distinct fingerprints of one block and width, which are in order."""
    cdef uint8_t space[BLOCK_NAME_MAX]
    cdef Slice name = block_name(items.depth, hash_block(items.hashed, items.depth), space)
    cdef FingerprintRun run
    cdef size_t i
    keys.element.size = keys.element.row_count = 0
    cdef int status = 0 if keys.absent else keys.load_element(Kind.KIND_BLOOM, name)
    if status < 0:
        return status
    if buffer_reserve(&adding.fingerprints, keys.element.size * sizeof(uint64_t)) < 0:
        return Status.ERR_MEMORY
    cdef size_t total = _keep_absorbed(keys, items, count, <uint64_t*>adding.fingerprints.data)
    adding.value.size = 0
    if buffer_reserve(&adding.fingerprints, 3 * total * sizeof(uint64_t)) < 0:
        return Status.ERR_MEMORY
    cdef uint64_t* united = <uint64_t*>adding.fingerprints.data
    cdef uint64_t* spare = united + total
    cdef uint64_t* decoded = spare + total
    for i in range(count):
        united[i] = hash_fingerprint(items[i].hashed, items.depth, items.width)
    for i in range(keys.element.size):
        fingerprints_open(keys.element.dots[i].value, &run)
        count = _unite(united, count, decoded, fingerprints_decode(&run, decoded), spare)
        united, spare = spare, united
    return fingerprints_encode(united, count, items.width, items.repeats, &adding.value) or put_element(
        keys, Kind.KIND_BLOOM, name, ELEMENT_WRITE, buffer_slice(&adding.value), 0, True
    )


cdef int _compare_changes(const AddedItem* a, const AddedItem* b) noexcept nogil:
    """0 if one change can write both: it has one run for a block. Repeats come first, as their failure adds nothing."""
    if a.repeats != b.repeats:
        return -1 if a.repeats else 1
    return a.depth - b.depth if a.depth != b.depth else a.width - b.width


cdef int _compare_added_items(const void* one, const void* other) noexcept nogil:
    cdef const AddedItem* a = <const AddedItem*>one
    cdef const AddedItem* b = <const AddedItem*>other
    cdef int order = _compare_changes(a, b)
    if order:
        return order
    if a.hashed.first != b.hashed.first:
        return -1 if a.hashed.first < b.hashed.first else 1
    if a.hashed.second != b.hashed.second:
        return -1 if a.hashed.second < b.hashed.second else 1
    return -1 if a.index < b.index else 1


cdef inline bint _same_block(const AddedItem* a, const AddedItem* b) noexcept nogil:
    return _compare_changes(a, b) == 0 and hash_block(a.hashed, a.depth) == hash_block(b.hashed, a.depth)


cdef inline bint _same_fingerprint(const AddedItem* a, const AddedItem* b) noexcept nogil:
    if not _same_block(a, b):
        return False
    return hash_fingerprint(a.hashed, a.depth, a.width) == hash_fingerprint(b.hashed, a.depth, a.width)


cdef int64_t _find_writes(
    Keyspace keys, Layer layer, const Slice* items, size_t count, AddedItem* writes, uint8_t* added
) noexcept nogil:
    """Put the items whose fingerprints must be written into `writes`, in order, and return how many they are."""
    cdef size_t i, kept = 0
    cdef bint has_repeats = False
    cdef Layer found
    cdef int status
    for i in range(count):
        writes[i] = AddedItem(item_hash(items[i]), i, layer.depth, layer.width, False)
        added[i] = False
    if count > 1:
        qsort(writes, count, sizeof(AddedItem), _compare_added_items)   # so that blocks are read in order
    for i in range(count):
        status = 0 if keys.absent else _find_hash(keys, writes[i].hashed, &found)
        if status < 0:
            return status
        if status:
            if not _may_race_delete(keys):
                continue
            writes[i].depth, writes[i].width = found.depth, found.width
            writes[i].repeats = has_repeats = True
        writes[kept] = writes[i]
        kept += 1
    if has_repeats and kept > 1:
        qsort(writes, kept, sizeof(AddedItem), _compare_added_items)
    count, kept = kept, 0
    for i in range(count):
        if kept == 0 or not _same_fingerprint(writes + kept - 1, writes + i):
            writes[kept] = writes[i]
            kept += 1
        elif writes[i].index < writes[kept - 1].index:
            writes[kept - 1] = writes[i]
    for i in range(kept):
        added[writes[i].index] = not writes[i].repeats
    return kept


cdef int _write_change(
    Keyspace keys, Adding* adding, const FilterParameters* parameters, const AddedItem* writes, size_t count
) noexcept nogil:
    """One change of the loaded key. `parameters` is NULL if they are stored."""
    cdef size_t end, start = 0
    cdef int status = delta_begin(keys) or put_removals(keys, Kind.KIND_BLOOM)
    if parameters != NULL:
        status = status or _put_parameters(keys, parameters, &adding.value)
    for end in range(1, count + 1):
        if end == count or not _same_block(writes + start, writes + end):
            status = status or _put_block(keys, adding, writes + start, end - start)
            start = end
    return status or delta_end(keys)


cdef int64_t _add_to_layer(
    Keyspace keys, Slice key, Adding* adding, FilterParameters parameters, const Slice* items, size_t count,
    uint8_t* added,
) noexcept nogil:
    """Add as many items to the loaded key as one layer takes. Returns how many; 0: it is full."""
    cdef int status = 0 if keys.absent else _load_parameters(keys, &parameters)
    if status < 0:
        return status
    cdef bint has_parameters = status > 0
    # Concurrent adds of an item make this too high, which only leads to a later layer.
    cdef int64_t held = 0 if keys.absent else head_find(&keys.head, Kind.KIND_BLOOM).tally.items
    cdef Layer layer = layer_for(&parameters, held, keys.region_count)
    if layer.room == 0 and (status := filter_has(keys, items[0])) <= 0:
        held = status if status < 0 else filter_cardinality(keys)
        if held < 0:
            return held
        layer = layer_for(&parameters, held, keys.region_count)
        if layer.room == 0:
            return 0
    count = max(min(count, <size_t>layer.room, <size_t>CHANGE_ITEMS_MAX), <size_t>1)
    if buffer_reserve(&adding.items, count * sizeof(AddedItem)) < 0:
        return Status.ERR_MEMORY
    cdef AddedItem* writes = <AddedItem*>adding.items.data
    cdef int64_t end, start = 0, write_count = _find_writes(keys, layer, items, count, writes, added)
    for end in range(1, write_count + 1):
        if end < write_count and _compare_changes(writes + start, writes + end) == 0:
            continue
        if start:
            if (status := keys.begin_as(key, Kind.KIND_BLOOM)) < 0:
                return status
            has_parameters = not keys.absent
        status = _write_change(keys, adding, NULL if has_parameters else &parameters, writes + start, end - start)
        if status < 0:
            return status
        start = end
    return write_count if write_count < 0 else <int64_t>count


cdef int64_t op_filter_add(
    Keyspace keys, Slice key, const FilterParameters* parameters, const Slice* items, size_t count, uint8_t* added
) noexcept nogil:
    cdef Adding adding
    cdef int64_t step = 1
    cdef size_t done = 0
    buffer_init(&adding.items)
    buffer_init(&adding.fingerprints)
    buffer_init(&adding.value)
    while step > 0 and done < count:
        step = keys.begin_as(key, Kind.KIND_BLOOM)
        if step >= 0:
            step = _add_to_layer(keys, key, &adding, parameters[0], items + done, count - done, added + done)
        done += max(step, 0)
    buffer_free(&adding.items)
    buffer_free(&adding.fingerprints)
    buffer_free(&adding.value)
    return step if step < 0 else <int64_t>done
