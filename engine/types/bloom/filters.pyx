"""Operations on Bloom filters; see filters.pxd."""

from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t
from libc.stdlib cimport qsort

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.state cimport Element, ElementDot, Kind, head_count, head_find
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


cdef struct NewItem:
    ItemHash hashed
    size_t index                # in the command


cdef struct Adding:
    # Memory of one command.
    Buffer items                # each a NewItem
    Buffer fingerprints         # each a uint64_t
    Buffer value


# ---- reading ----


cdef int _has_hash(Keyspace keys, ItemHash hashed) noexcept nogil:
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
                        return 1
        depths, depth = depths >> 1, depth + 1
    return 0


cdef int filter_has(Keyspace keys, Slice item) noexcept nogil:
    return _has_hash(keys, item_hash(item))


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


cdef size_t _run_count(Slice value, int width) noexcept nogil:
    """The fingerprints of a write that a run of this width may absorb; 0 for any other."""
    cdef FingerprintRun run
    if fingerprints_open(value, &run) and run.width == width and run.count <= <size_t>ABSORBED_COUNT_MAX:
        return run.count
    return 0


cdef size_t _keep_absorbed(Element* block, int width, size_t new_count, uint64_t* counts) noexcept nogil:
    """Leave the writes that a run of `new_count` absorbs, and return the size of their union at most.

    Afterwards each run of this width is longer than all shorter ones together. `counts` has room for each write.
    """
    cdef ElementDot write
    cdef size_t i, at, count, sorted_size = 0, total = new_count, absorbed_total = new_count
    # Newer writes are usually shorter, so this order needs few moves.
    for i in range(block.size // 2):
        block.dots[i], block.dots[block.size - 1 - i] = block.dots[block.size - 1 - i], block.dots[i]
    for i in range(block.size):
        write = block.dots[i]
        count, at = _run_count(write.value, width), sorted_size
        if count:
            while at and counts[at - 1] > count:
                block.dots[at], counts[at] = block.dots[at - 1], counts[at - 1]
                at -= 1
            block.dots[at], counts[at] = write, count
            sorted_size += 1
    block.size = 0
    for i in range(sorted_size):
        if counts[i] <= total:
            block.size, absorbed_total = i + 1, total + counts[i]
        total += counts[i]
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


cdef int _put_block(Keyspace keys, Adding* adding, Layer layer, const NewItem* items, size_t count) noexcept nogil:
    """The part that adds items of one block, which are in order."""
    cdef uint8_t space[BLOCK_NAME_MAX]
    cdef Slice name = block_name(layer.depth, hash_block(items[0].hashed, layer.depth), space)
    cdef FingerprintRun run
    cdef size_t i
    keys.element.size = keys.element.row_count = 0
    cdef int status = 0 if keys.absent else keys.load_element(Kind.KIND_BLOOM, name)
    if status < 0:
        return status
    if buffer_reserve(&adding.fingerprints, keys.element.size * sizeof(uint64_t)) < 0:
        return Status.ERR_MEMORY
    cdef size_t total = _keep_absorbed(&keys.element, layer.width, count, <uint64_t*>adding.fingerprints.data)
    adding.value.size = 0
    if buffer_reserve(&adding.fingerprints, 3 * total * sizeof(uint64_t)) < 0:
        return Status.ERR_MEMORY
    cdef uint64_t* united = <uint64_t*>adding.fingerprints.data
    cdef uint64_t* spare = united + total
    cdef uint64_t* decoded = spare + total
    for i in range(count):
        united[i] = hash_fingerprint(items[i].hashed, layer.depth, layer.width)
    for i in range(keys.element.size):
        fingerprints_open(keys.element.dots[i].value, &run)
        count = _unite(united, count, decoded, fingerprints_decode(&run, decoded), spare)
        united, spare = spare, united
    return fingerprints_encode(united, count, layer.width, &adding.value) or put_element(
        keys, Kind.KIND_BLOOM, name, ELEMENT_WRITE, buffer_slice(&adding.value), 0, True
    )


cdef int _compare_new_items(const void* one, const void* other) noexcept nogil:
    cdef const NewItem* a = <const NewItem*>one
    cdef const NewItem* b = <const NewItem*>other
    if a.hashed.first != b.hashed.first:
        return -1 if a.hashed.first < b.hashed.first else 1
    if a.hashed.second != b.hashed.second:
        return -1 if a.hashed.second < b.hashed.second else 1
    return -1 if a.index < b.index else 1


cdef inline bint _same_fingerprint(ItemHash a, ItemHash b, Layer layer) noexcept nogil:
    return (
        hash_block(a, layer.depth) == hash_block(b, layer.depth)
        and hash_fingerprint(a, layer.depth, layer.width) == hash_fingerprint(b, layer.depth, layer.width)
    )


cdef int64_t _find_new(
    Keyspace keys, Layer layer, const Slice* items, size_t count, NewItem* new, uint8_t* added
) noexcept nogil:
    """Put the items that the loaded key lacks into `new`, in order, and return how many they are."""
    cdef size_t i, kept = 0
    cdef int status
    for i in range(count):
        new[i] = NewItem(item_hash(items[i]), i)
        added[i] = False
    if count > 1:
        qsort(new, count, sizeof(NewItem), _compare_new_items)
    for i in range(count):
        status = 0 if keys.absent else _has_hash(keys, new[i].hashed)
        if status < 0:
            return status
        if status:
            continue
        if kept == 0 or not _same_fingerprint(new[kept - 1].hashed, new[i].hashed, layer):
            new[kept] = new[i]
            kept += 1
        elif new[i].index < new[kept - 1].index:
            new[kept - 1] = new[i]
    for i in range(kept):
        added[new[i].index] = True
    return kept


cdef int _put_blocks(Keyspace keys, Adding* adding, Layer layer, const NewItem* new, size_t count) noexcept nogil:
    cdef size_t end, start = 0
    cdef int status = Status.OK
    for end in range(1, count + 1):
        if end == count or hash_block(new[end].hashed, layer.depth) != hash_block(new[start].hashed, layer.depth):
            status = status or _put_block(keys, adding, layer, new + start, end - start)
            start = end
    return status


cdef int64_t _add_to_layer(
    Keyspace keys, Adding* adding, FilterParameters parameters, const Slice* items, size_t count, uint8_t* added
) noexcept nogil:
    """Add as many items to the loaded key as one layer takes, by one change. Returns how many; 0: it is full."""
    cdef int has_parameters = 0 if keys.absent else _load_parameters(keys, &parameters)
    if has_parameters < 0:
        return has_parameters
    # Duplicates make this too high, which only leads to a later layer.
    cdef int64_t held = 0 if keys.absent else head_find(&keys.head, Kind.KIND_BLOOM).tally.items
    cdef Layer layer = layer_for(&parameters, held, keys.region_count)
    if layer.room == 0:
        if (held := filter_cardinality(keys)) < 0:
            return held
        layer = layer_for(&parameters, held, keys.region_count)
    count = max(min(count, <size_t>layer.room, <size_t>CHANGE_ITEMS_MAX), <size_t>1)
    if buffer_reserve(&adding.items, count * sizeof(NewItem)) < 0:
        return Status.ERR_MEMORY
    cdef int64_t new_count = _find_new(keys, layer, items, count, <NewItem*>adding.items.data, added)
    if new_count <= 0:
        return new_count or <int64_t>count
    if layer.room == 0:
        return 0
    cdef int status = delta_begin(keys) or put_removals(keys, Kind.KIND_BLOOM)
    if not has_parameters:
        status = status or _put_parameters(keys, &parameters, &adding.value)
    status = status or _put_blocks(keys, adding, layer, <NewItem*>adding.items.data, new_count) or delta_end(keys)
    return status if status < 0 else <int64_t>count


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
            step = _add_to_layer(keys, &adding, parameters[0], items + done, count - done, added + done)
        done += max(step, 0)
    buffer_free(&adding.items)
    buffer_free(&adding.fingerprints)
    buffer_free(&adding.value)
    return step if step < 0 else <int64_t>done
