"""The index of pending entries by consumer; see pending_index.pxd."""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.state cimport (
    KIND_STREAM, MAX_KEY, SPACE_RANK, Element, collection_key, element_decode, element_free, element_init, element_key,
    head_collection, head_count,
)
from everwrite.keys.atomic cimport UndoableStep, undoable_begin, undoable_end
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ranks cimport RANKED_LARGE, put_ranked_head, rank_drop
from everwrite.storage.lsm cimport Pin, pin_init, pin_release
from everwrite.storage.walk cimport Walk, walk_free, walk_init, walk_next
from everwrite.types.streams.stream_format cimport (
    REFERENCE_BYTES, STREAM_ACKNOWLEDGED, STREAM_PENDING, pending_owner, put_scope,
)
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_slice, empty_slice, load_u32_big, load_u64, put_bytes, put_u8, slice_equal, slice_of,
    store_u64,
)
from everwrite.util.status cimport Status, fault_corrupt

cdef enum:
    # In place of the level of an index of ranks.
    PART_COUNTS = 1
    PART_OWNED = 2


cdef struct PendingName:
    # The parts of the name of a pending entry or an acknowledgement.
    Slice body                 # all but the tag
    Slice group
    Slice reference


cdef int _index_broken() noexcept nogil:
    return fault_corrupt(b"key state", 0, b"the index of pending entries does not fit the stream")


cdef bint _split_pending_name(Slice body, PendingName* name) noexcept nogil:
    """False for a name that no release writes. Readers do not see such an element, and the index leaves it out."""
    if body.size < 4 + REFERENCE_BYTES or load_u32_big(body.data) != body.size - 4 - REFERENCE_BYTES:
        return False
    name.body = body
    name.group = slice_of(body.data + 4, body.size - 4 - REFERENCE_BYTES)
    name.reference = slice_of(body.data + body.size - REFERENCE_BYTES, REFERENCE_BYTES)
    return True


cdef inline Slice _indexed_name(Slice group, Slice consumer) noexcept nogil:
    """Commands refuse longer names. One in a peer's change must not make a key that the store cannot hold."""
    return slice_of(consumer.data, min(consumer.size, <size_t>MAX_KEY - min(group.size, <size_t>MAX_KEY)))


cdef inline int _put_index_part(Keyspace keys, Buffer* into, int part) noexcept nogil:
    return collection_key(into, SPACE_RANK, keys.loaded_key()) or put_u8(into, KIND_STREAM) or put_u8(into, part)


cdef int put_count_key(Keyspace keys, Buffer* into, Slice group, Slice consumer) noexcept nogil:
    consumer = _indexed_name(group, consumer)
    return (
        _put_index_part(keys, into, PART_COUNTS)
        or put_scope(into, group)
        or put_bytes(into, consumer.data, consumer.size)
    )


cdef int put_owned_prefix(Keyspace keys, Buffer* into, Slice group, Slice consumer) noexcept nogil:
    return (
        _put_index_part(keys, into, PART_OWNED)
        or put_scope(into, group)
        or put_scope(into, _indexed_name(group, consumer))
    )


cdef int _put_index_keys(Keyspace keys, const PendingName* name, Slice owner) noexcept nogil:
    """The key of the owner's count into `order_key`, and that of the entry into `rank_entry`."""
    return (
        put_count_key(keys, &keys.order.order_key, name.group, owner)
        or put_owned_prefix(keys, &keys.order.rank_entry, name.group, owner)
        or put_bytes(&keys.order.rank_entry, name.reference.data, name.reference.size)
    )


cdef int _read_count(Keyspace keys, Slice key, uint64_t* count) noexcept nogil:
    """1, 0 if there is no such entry, or an error."""
    cdef Pin pin
    cdef Slice value
    pin_init(&pin)
    cdef int found = keys.lsm.get(key, &pin, &value)
    count[0] = load_u64(value.data) if found > 0 and value.size == 8 else 0
    pin_release(&pin)
    return found


cdef int _note_owner(Keyspace keys, const PendingName* name, Slice owner, int difference) noexcept nogil:
    """Add (1) or remove (-1) a pending entry."""
    cdef uint8_t stored[8]
    cdef uint64_t count = 0
    cdef int status = _put_index_keys(keys, name, owner)
    cdef Slice counted = buffer_slice(&keys.order.order_key), owned = buffer_slice(&keys.order.rank_entry)
    status = status or _read_count(keys, counted, &count)
    if status < 0 or (difference < 0 and count == 0):
        return status if status < 0 else _index_broken()
    count += <uint64_t>difference
    store_u64(stored, count)
    status = keys.lsm.put(counted, slice_of(stored, 8)) if count else keys.lsm.remove(counted)
    return status or (keys.lsm.put(owned, empty_slice()) if difference > 0 else keys.lsm.remove(owned))


cdef int _get_counterpart(Keyspace keys, uint8_t tag, const PendingName* name, Pin* pin, Slice* value) noexcept nogil:
    """The stored element with the same group and reference, and another tag. The loaded element stays."""
    cdef Buffer* entry = &keys.order.rank_entry
    if element_key(entry, keys.loaded_key(), KIND_STREAM, slice_of(&tag, 1)):
        return Status.ERR_MEMORY
    return put_bytes(entry, name.body.data, name.body.size) or keys.lsm.get(buffer_slice(entry), pin, value)


cdef int _has_acknowledgement(Keyspace keys, const PendingName* name) noexcept nogil:
    cdef Pin pin
    cdef Slice value
    pin_init(&pin)
    cdef int found = _get_counterpart(keys, STREAM_ACKNOWLEDGED, name, &pin, &value)
    pin_release(&pin)
    return found


cdef int _decode_owner(Element* element, Slice stored, Slice* owner) noexcept nogil:
    if element_decode(element, stored) < 0 or element.size == 0:
        return _index_broken()
    owner[0] = pending_owner(element.dots[element.size - 1].value)
    return Status.OK


# ---- keeping it ----


cdef int pending_index_before(Keyspace keys, bint live) noexcept nogil:
    cdef Slice owner
    if not (live and has_pending_index(keys) and keys.name.data[0] == STREAM_PENDING):
        return Status.OK
    owner = pending_owner(keys.element.dots[keys.element.size - 1].value)
    keys.order.owner_before.size = 0
    return put_bytes(&keys.order.owner_before, owner.data, owner.size)


cdef int _pending_changed(Keyspace keys, const PendingName* name, bint live) noexcept nogil:
    cdef Slice owner, before = buffer_slice(&keys.order.owner_before)
    cdef int status = _decode_owner(&keys.element, buffer_slice(&keys.encoded), &owner) if live else Status.OK
    if status < 0 or (live and keys.order.listed_before and slice_equal(owner, before)):
        return status
    status = _has_acknowledgement(keys, name)
    if status != 0:
        return min(status, 0)
    if keys.order.listed_before:
        status = _note_owner(keys, name, before, -1)
    return status or (_note_owner(keys, name, owner, 1) if live else Status.OK)


cdef int _acknowledgement_changed(Keyspace keys, const PendingName* name, bint live) noexcept nogil:
    cdef Element pending
    cdef Pin pin
    cdef Slice value, owner
    pin_init(&pin)
    element_init(&pending)
    cdef int status = _get_counterpart(keys, STREAM_PENDING, name, &pin, &value)
    if status > 0:
        status = _decode_owner(&pending, value, &owner) or _note_owner(keys, name, owner, -1 if live else 1)
    element_free(&pending)
    pin_release(&pin)
    return status


cdef int pending_index_after(Keyspace keys, bint live) noexcept nogil:
    cdef PendingName name
    cdef Slice whole = keys.name
    if not has_pending_index(keys):
        return Status.OK
    if head_count(&keys.head, KIND_STREAM) == 0:
        return rank_drop(keys, KIND_STREAM)
    if not _split_pending_name(slice_of(whole.data + 1, whole.size - 1), &name):
        return Status.OK
    if whole.data[0] == STREAM_PENDING:
        return _pending_changed(keys, &name, live)
    if whole.data[0] == STREAM_ACKNOWLEDGED and live != keys.order.listed_before:
        return _acknowledgement_changed(keys, &name, live)
    return Status.OK


# ---- making and checking it ----


cdef int _walk_all_pending(Keyspace keys, Walk* walk) noexcept nogil:
    return (
        keys.walk_elements(KIND_STREAM, walk)
        or put_u8(&walk.prefix, STREAM_PENDING)
        or put_u8(&walk.edge, STREAM_PENDING)
    )


cdef int _next_to_index(Keyspace keys, Walk* walk, PendingName* name, Slice* owner) noexcept nogil:
    """The next pending entry of any group that has no acknowledgement: 1, 0 or an error."""
    cdef Slice body
    cdef int status
    while True:
        status = walk_next(walk, keys.lsm, &body)
        if status <= 0:
            return status
        status = _has_acknowledgement(keys, name) if _split_pending_name(body, name) else 1
        if status <= 0:
            return status or _decode_owner(&keys.element, keys.lsm.value(walk.it), owner) or 1


cdef int pending_index_make(Keyspace keys) noexcept nogil:
    cdef UndoableStep step = undoable_begin(keys)
    return undoable_end(keys, step, _make_index(keys))


cdef int _make_index(Keyspace keys) noexcept nogil:
    cdef Walk walk
    cdef PendingName name
    cdef Slice owner
    cdef uint64_t count = 0
    if keys.order.ranks_off or keys.errors.refused:
        return 0
    cdef int status = _walk_all_pending(keys, &walk)
    while status == Status.OK:
        status = _next_to_index(keys, &walk, &name, &owner)
        if status <= 0:
            break
        status = _note_owner(keys, &name, owner, 1)
        count += 1
    walk_free(&walk, keys.lsm)
    if status == Status.ERR_MISSED:
        return status
    if status < 0:
        # Entries that no head tells of must not stay.
        keys.lsm.cache.allow_misses(False)
        return keys.errors.fail(status) if rank_drop(keys, KIND_STREAM) < 0 else status
    head_collection(&keys.head, KIND_STREAM).levels = 1
    keys.order.ranks_made += 1
    keys.order.ranks_unlogged |= count >= RANKED_LARGE
    status = put_ranked_head(keys)
    return keys.errors.fail(status) if status < 0 else 1


cdef int _count_part(Keyspace keys, int part, uint64_t* entries) noexcept nogil:
    cdef Walk walk
    cdef Slice rest
    cdef int status = walk_init(&walk, keys.lsm) or _put_index_part(keys, &walk.prefix, part)
    status = status or put_bytes(&walk.edge, walk.prefix.data, walk.prefix.size)
    entries[0] = 0
    while status >= 0 and (status := walk_next(&walk, keys.lsm, &rest)) > 0:
        entries[0] += 1
    walk_free(&walk, keys.lsm)
    return status


cdef int _check_count(Keyspace keys, Walk* owned) noexcept nogil:
    """Whether the count under `order_key` is right. 2: the entry `rank_entry` is not its owner's first, which tells."""
    cdef Slice entry = buffer_slice(&keys.order.rank_entry), rest
    cdef size_t prefix = entry.size - REFERENCE_BYTES
    cdef uint64_t count
    cdef int status = _read_count(keys, buffer_slice(&keys.order.order_key), &count)
    owned.started = False
    owned.prefix.size = owned.edge.size = 0
    if status <= 0 or put_bytes(&owned.prefix, entry.data, prefix) or put_bytes(&owned.edge, entry.data, prefix):
        return status if status <= 0 else Status.ERR_MEMORY
    status = walk_next(owned, keys.lsm, &rest)
    if status > 0 and not slice_equal(rest, slice_of(entry.data + prefix, REFERENCE_BYTES)):
        return 2
    while status > 0:
        count -= 1
        status = walk_next(owned, keys.lsm, &rest)
    return status or count == 0


cdef int pending_index_check(Keyspace keys) noexcept nogil:
    cdef Walk walk, owned
    cdef PendingName name
    cdef Slice owner
    cdef uint64_t pending = 0, owners = 0, entries, unused
    cdef int status = _walk_all_pending(keys, &walk) | walk_init(&owned, keys.lsm)
    cdef int fits = 1
    while status >= 0 and fits > 0 and (status := _next_to_index(keys, &walk, &name, &owner)) > 0:
        fits = _put_index_keys(keys, &name, owner) or _read_count(keys, buffer_slice(&keys.order.rank_entry), &unused)
        if fits > 0:
            fits = _check_count(keys, &owned)
        pending += 1
        owners += fits == 1
    walk_free(&walk, keys.lsm)
    walk_free(&owned, keys.lsm)
    if status < 0 or fits <= 0:
        return status if status < 0 else fits
    status = _count_part(keys, PART_OWNED, &entries)
    if status < 0 or entries != pending:
        return status
    return _count_part(keys, PART_COUNTS, &entries) or entries == owners
