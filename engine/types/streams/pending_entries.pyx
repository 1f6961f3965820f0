"""Pending entries of consumer groups; see pending_entries.pxd."""

from libc.stdint cimport INT64_MIN, UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.stdlib cimport qsort
from libc.string cimport memcpy

from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.state cimport KIND_STREAM
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_init, walk_next
from everwrite.types.streams.consumer_groups cimport (
    ConsumerGroup, group_has_acknowledgements, record_load, record_stage, record_stage_empty, record_stage_removal,
    records_count, records_open,
)
from everwrite.types.streams.pending_index cimport (
    has_pending_index, pending_index_make, put_count_key, put_owned_prefix,
)
from everwrite.types.streams.stream_format cimport (
    ENTRY_NAME_BYTES, REFERENCE_BYTES, STREAM_ACKNOWLEDGED, STREAM_ENTRY, STREAM_PENDING, TWO_NUMBERS_BYTES, StreamId,
    id_less, id_max, load_id, pending_owner, store_entry_name, stream_id,
)
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, empty_slice, load_u64, put_bytes, put_slice, put_varint,
    slice_equal, slice_of,
)
from everwrite.util.slice_order cimport compare_slices
from everwrite.util.slice_stack cimport stack_push, stack_slices
from everwrite.util.status cimport Status, fault_corrupt

cdef enum:
    INDEXED_FROM = 64          # pending entries of a group; fewer are walked, since an index slows every delivery


cdef int _damaged_pending() noexcept nogil:
    return fault_corrupt(b"key state", 0, b"a pending entry of a stream cannot be decoded")


cdef int _uses_index(Keyspace keys, ConsumerGroup* group) noexcept nogil:
    """Whether there is an index, after making it if that pays: 1, 0 or an error."""
    cdef uint64_t count = 0
    if has_pending_index(keys):
        return 1
    cdef int status = records_count(keys, group, STREAM_PENDING, INDEXED_FROM, &count)
    return pending_index_make(keys) if status == Status.OK and count == INDEXED_FROM else status


cdef int _is_acknowledged(Keyspace keys, ConsumerGroup* group, const uint8_t* reference) noexcept nogil:
    cdef int status = group_has_acknowledgements(keys, group)
    return record_load(keys, group, STREAM_ACKNOWLEDGED, slice_of(reference, REFERENCE_BYTES)) if status > 0 else status


cdef int _read_pending(Keyspace keys, const uint8_t* reference, PendingEntry* entry) noexcept nogil:
    """From `keys.element`. Of concurrent deliveries and claims, the newest names the owner."""
    cdef Slice value
    cdef size_t i
    memcpy(entry.reference, reference, REFERENCE_BYTES)
    entry.id = load_id(reference)
    entry.deliveries = INT64_MIN
    for i in range(keys.element.size):
        value = keys.element.dots[i].value
        if value.size < TWO_NUMBERS_BYTES:
            return _damaged_pending()
        entry.delivered_ms = <int64_t>load_u64(value.data)
        entry.deliveries = max(entry.deliveries, <int64_t>load_u64(value.data + 8))
        entry.consumer = pending_owner(value)
    return keys.element.size != 0


cdef int pending_load(
    Keyspace keys, ConsumerGroup* group, const uint8_t* reference, PendingEntry* entry
) noexcept nogil:
    cdef int status = _is_acknowledged(keys, group, reference)
    if status != 0:
        return min(status, 0)
    status = record_load(keys, group, STREAM_PENDING, slice_of(reference, REFERENCE_BYTES))
    return _read_pending(keys, reference, entry) if status > 0 else status


cdef int pending_open(
    Keyspace keys, ConsumerGroup* group, PendingWalk* walk, StreamId low, StreamId high, const Slice* consumer,
    bint reverse,
) noexcept nogil:
    cdef uint8_t start[ENTRY_NAME_BYTES]
    cdef Walk* inner = &walk.walk
    cdef int indexed = _uses_index(keys, group) if consumer != NULL else 0
    cdef int status
    if indexed > 0:
        status = (
            walk_init(inner, keys.lsm)
            or put_owned_prefix(keys, &inner.prefix, group.name, consumer[0])
            or put_bytes(&inner.edge, inner.prefix.data, inner.prefix.size)
        )
    else:
        status = records_open(keys, group, STREAM_PENDING, inner)
    walk.indexed, walk.consumer, inner.reverse = indexed > 0, consumer, reverse
    walk.stop = low if reverse else high
    store_entry_name(start, high if reverse else low, UINT64_MAX if reverse else 0)
    return min(indexed, 0) or status or put_bytes(&inner.edge, start + 1, REFERENCE_BYTES)


cdef int pending_next(Keyspace keys, ConsumerGroup* group, PendingWalk* walk) noexcept nogil:
    cdef Slice reference
    cdef StreamId found
    cdef int status
    while True:
        status = walk_next(&walk.walk, keys.lsm, &reference)
        if status <= 0:
            return status
        if reference.size != REFERENCE_BYTES:
            continue
        found = load_id(reference.data)
        if id_less(found, walk.stop) if walk.walk.reverse else id_less(walk.stop, found):
            return 0
        if walk.indexed:
            status = pending_load(keys, group, reference.data, &walk.entry)
        else:
            status = _is_acknowledged(keys, group, reference.data)
            if status > 0:
                continue
            if walk_element(&walk.walk, keys.lsm, &keys.element) < 0:
                return _damaged_pending()
            status = status or _read_pending(keys, reference.data, &walk.entry)
        if status < 0 or (status and (walk.consumer == NULL or slice_equal(walk.consumer[0], walk.entry.consumer))):
            return status


cdef int pending_body(Keyspace keys, const uint8_t* reference, Slice* body) noexcept nogil:
    cdef uint8_t name[ENTRY_NAME_BYTES]
    name[0] = STREAM_ENTRY
    memcpy(name + 1, reference, REFERENCE_BYTES)
    cdef int status = keys.load_element(KIND_STREAM, slice_of(name, ENTRY_NAME_BYTES))
    if status <= 0 or keys.element.size == 0:
        return min(status, 0)
    body[0] = keys.element.dots[keys.element.size - 1].value
    return 1


# ---- counts by consumer ----


cdef int _owners_from_index(Keyspace keys, ConsumerGroup* group, Buffer* owners, uint64_t* total) noexcept nogil:
    cdef Walk walk
    cdef Slice consumer, count
    cdef int status = (
        walk_init(&walk, keys.lsm)
        or put_count_key(keys, &walk.prefix, group.name, empty_slice())
        or put_bytes(&walk.edge, walk.prefix.data, walk.prefix.size)
    )
    while status == Status.OK:
        status = walk_next(&walk, keys.lsm, &consumer)
        if status <= 0:
            break
        count = keys.lsm.value(walk.it)
        if count.size != 8:
            status = _damaged_pending()
            break
        total[0] += load_u64(count.data)
        status = put_slice(owners, consumer) or put_varint(owners, load_u64(count.data))
    walk_free(&walk, keys.lsm)
    return status


cdef int _put_runs(Buffer* owners, Slice* consumers, uint64_t count) noexcept nogil:
    cdef uint64_t i, start = 0
    cdef int status = Status.OK
    if consumers == NULL:
        return Status.ERR_MEMORY
    qsort(consumers, count, sizeof(Slice), compare_slices)
    for i in range(1, count + 1):
        if i == count or not slice_equal(consumers[i], consumers[start]):
            status = status or put_slice(owners, consumers[start]) or put_varint(owners, i - start)
            start = i
    return status


cdef int _owners_by_walk(Keyspace keys, ConsumerGroup* group, Buffer* owners, uint64_t* total) noexcept nogil:
    cdef PendingWalk walk
    cdef Buffer stack, array
    buffer_init(&stack)
    buffer_init(&array)
    cdef int status = pending_open(keys, group, &walk, stream_id(0, 0), id_max(), NULL, False)
    while status == Status.OK:
        status = pending_next(keys, group, &walk)
        if status <= 0:
            break
        status = stack_push(&stack, walk.entry.consumer)
        total[0] += 1
    walk_free(&walk.walk, keys.lsm)
    status = status or _put_runs(owners, stack_slices(&stack, total[0], &array), total[0])
    buffer_free(&stack)
    buffer_free(&array)
    return status


cdef int pending_owners(Keyspace keys, ConsumerGroup* group, Buffer* owners, uint64_t* total) noexcept nogil:
    cdef int indexed = _uses_index(keys, group)
    owners.size = total[0] = 0
    if indexed > 0:
        return _owners_from_index(keys, group, owners, total)
    return indexed or _owners_by_walk(keys, group, owners, total)


# ---- changes ----


cdef int pending_stage(
    Keyspace keys, ConsumerGroup* group, const uint8_t* reference, Slice consumer, int64_t delivered_ms,
    int64_t deliveries,
) noexcept nogil:
    cdef Slice rest = slice_of(reference, REFERENCE_BYTES)
    cdef int status = record_stage(group, STREAM_PENDING, rest, delivered_ms, deliveries, consumer)
    status = status or group_has_acknowledgements(keys, group)
    return record_stage_removal(group, STREAM_ACKNOWLEDGED, rest) if status > 0 else status


cdef int pending_stage_removal(
    Keyspace keys, ConsumerGroup* group, const uint8_t* reference, bint acknowledged
) noexcept nogil:
    cdef Slice rest = slice_of(reference, REFERENCE_BYTES)
    cdef int status = record_stage_removal(group, STREAM_PENDING, rest)
    # Another region may deliver or claim the entry before it hears of this; the tombstone overrides that.
    if acknowledged and keys.stream_id_tag:
        status = status or record_stage_empty(group, STREAM_ACKNOWLEDGED, rest)
    return status
