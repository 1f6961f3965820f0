"""Consumer groups; see consumer_groups.pxd."""

from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t, uint8_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.clock cimport vector_covers
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.state cimport KIND_STREAM, MAX_KEY
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element, put_removals
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.streams.stream_format cimport (
    STREAM_ACKNOWLEDGED, STREAM_CONSUMER, STREAM_GROUP, STREAM_ID_BYTES, STREAM_PENDING, TWO_NUMBERS_BYTES, StreamId,
    id_equal, id_higher, id_less, id_lower, id_max, load_id, put_scope, store_id, store_ordered, stream_id,
)
from everwrite.types.streams.streams cimport (
    EntryWalk, Summary, Writer, entries_next, entries_open, entries_take, op_stream_load, stream_delta_begin,
)
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_reserve, buffer_slice, empty_slice, get_bytes, get_slice, get_u8,
    load_u64, put_bytes, put_slice, put_u8, put_u64, put_varint, reader_left, reader_of,
)
from everwrite.util.status cimport Status, fault_corrupt, fault_key

cdef enum:
    COLLECTED_MAX = 512        # tombstones that a change removes, beyond as many as it can add
    EXACT_LAG_MAX = 1000       # undelivered entries that are counted in a stream with several writers


cdef enum Packed:
    # First bytes in msgpack. The wider forms follow the narrowest.
    PACKED_SHORT_MAP = 0x80
    PACKED_FIVE_ITEMS = 0x95
    PACKED_NIL = 0xC0
    PACKED_BYTES = 0xC4
    PACKED_UNSIGNED = 0xCC
    PACKED_SIGNED = 0xD0
    PACKED_MAP = 0xDE
    PACKED_NEGATIVE = 0xE0


cdef int _damaged_record() noexcept nogil:
    return fault_corrupt(b"key state", 0, b"a record of a consumer group cannot be decoded")


cdef inline StreamId* _cursors(const ConsumerGroup* group) noexcept nogil:
    return <StreamId*>group.cursors.data


cdef void group_init(ConsumerGroup* group) noexcept nogil:
    memset(group, 0, sizeof(ConsumerGroup))


cdef void group_free(ConsumerGroup* group) noexcept nogil:
    buffer_free(&group.cursors)
    buffer_free(&group.staged)
    buffer_free(&group.record)


# ---- records ----


cdef int _put_record_name(Buffer* into, const ConsumerGroup* group, uint8_t tag, Slice rest) noexcept nogil:
    return (
        put_u8(into, tag)
        or (put_scope(into, group.name) if tag != STREAM_GROUP else Status.OK)
        or put_bytes(into, rest.data, rest.size)
    )


cdef int record_load(Keyspace keys, ConsumerGroup* group, uint8_t tag, Slice rest) noexcept nogil:
    group.record.size = 0
    cdef int status = _put_record_name(&group.record, group, tag, rest)
    if status < 0 or group.record.size > <size_t>MAX_KEY:
        return status
    return keys.load_element(KIND_STREAM, buffer_slice(&group.record))


cdef int records_open(Keyspace keys, ConsumerGroup* group, uint8_t tag, Walk* walk) noexcept nogil:
    return (
        keys.walk_elements(KIND_STREAM, walk)
        or _put_record_name(&walk.prefix, group, tag, empty_slice())
        or _put_record_name(&walk.edge, group, tag, empty_slice())
    )


cdef int records_count(
    Keyspace keys, ConsumerGroup* group, uint8_t tag, uint64_t limit, uint64_t* count
) noexcept nogil:
    cdef Walk walk
    cdef Slice rest
    cdef int status = records_open(keys, group, tag, &walk)
    count[0] = 0
    while status >= 0 and count[0] < limit and (status := walk_next(&walk, keys.lsm, &rest)) > 0:
        count[0] += 1
    walk_free(&walk, keys.lsm)
    return min(status, 0)


cdef enum StagedAction:
    STAGED_REMOVAL
    STAGED_WRITE


cdef int _stage_name(ConsumerGroup* group, uint8_t tag, Slice rest, uint8_t action) noexcept nogil:
    """A staged change is the tag, `rest` as a slice, the action, and a write's value as a slice."""
    group.staged_count += 1
    group.writes |= action == STAGED_WRITE
    return put_u8(&group.staged, tag) or put_slice(&group.staged, rest) or put_u8(&group.staged, action)


cdef int record_stage(
    ConsumerGroup* group, uint8_t tag, Slice rest, int64_t first, int64_t second, Slice tail
) noexcept nogil:
    # A record that survives a concurrent destroy needs its group.
    group.moved = True
    return (
        _stage_name(group, tag, rest, STAGED_WRITE)
        or put_varint(&group.staged, TWO_NUMBERS_BYTES + tail.size)
        or put_u64(&group.staged, <uint64_t>first)
        or put_u64(&group.staged, <uint64_t>second)
        or put_bytes(&group.staged, tail.data, tail.size)
    )


cdef int record_stage_empty(ConsumerGroup* group, uint8_t tag, Slice rest) noexcept nogil:
    return _stage_name(group, tag, rest, STAGED_WRITE) or put_varint(&group.staged, 0)


cdef int record_stage_removal(ConsumerGroup* group, uint8_t tag, Slice rest) noexcept nogil:
    return _stage_name(group, tag, rest, STAGED_REMOVAL)


cdef int group_has_acknowledgements(Keyspace keys, ConsumerGroup* group) noexcept nogil:
    cdef uint64_t count = 0
    cdef int status
    if group.acknowledgements == COUNT_UNKNOWN:
        status = records_count(keys, group, STREAM_ACKNOWLEDGED, 1, &count) if group.stream_exists else Status.OK
        if status < 0:
            return status
        group.acknowledgements = count != 0
    return group.acknowledgements


cdef int consumer_load(Keyspace keys, ConsumerGroup* group, Slice name, ConsumerTimes* times) noexcept nogil:
    cdef Slice value
    cdef size_t i
    cdef int found = record_load(keys, group, STREAM_CONSUMER, name)
    times.seen_ms = times.active_ms = INT64_MIN if found else -1
    for i in range(keys.element.size if found > 0 else 0):
        value = keys.element.dots[i].value
        if value.size != TWO_NUMBERS_BYTES:
            return _damaged_record()
        times.seen_ms = max(times.seen_ms, <int64_t>load_u64(value.data))
        times.active_ms = max(times.active_ms, <int64_t>load_u64(value.data + 8))
    return found


# ---- the group's own record, in msgpack ----


cdef uint64_t _unpack_digits(Reader* r, int count) noexcept nogil:
    cdef uint64_t value = 0
    cdef int _digit
    for _digit in range(count):
        value = value << 8 | get_u8(r)
    return value


cdef uint64_t _unpack_unsigned(Reader* r, uint8_t first) noexcept nogil:
    if first < 0x80:
        return first
    if PACKED_UNSIGNED <= first < PACKED_SIGNED:
        return _unpack_digits(r, 1 << (first - PACKED_UNSIGNED))
    r.failed = True
    return 0


cdef int64_t _unpack_count(Reader* r) noexcept nogil:
    """Concurrent XSETID commands can leave a negative count, which is as good as none."""
    cdef uint8_t first = get_u8(r)
    if PACKED_SIGNED <= first < PACKED_SIGNED + 4:
        _unpack_digits(r, 1 << (first - PACKED_SIGNED))
    elif first != PACKED_NIL and first < PACKED_NEGATIVE:
        return <int64_t>min(_unpack_unsigned(r, first), <uint64_t>INT64_MAX)
    return COUNT_UNKNOWN


cdef StreamId _unpack_id(Reader* r) noexcept nogil:
    cdef Slice packed = get_bytes(r, 2 + STREAM_ID_BYTES)
    if r.failed or packed.data[0] != PACKED_BYTES or packed.data[1] != STREAM_ID_BYTES:
        r.failed = True
        return stream_id(0, 0)
    return load_id(packed.data + 2)


cdef uint64_t _unpack_map_size(Reader* r) noexcept nogil:
    cdef uint8_t first = get_u8(r)
    if first == PACKED_MAP or first == PACKED_MAP + 1:
        return _unpack_digits(r, 2 << (first - PACKED_MAP))
    r.failed |= first & 0xF0 != PACKED_SHORT_MAP
    return first & 15


cdef void _clear_position(ConsumerGroup* group) noexcept nogil:
    cdef size_t i
    group.floor = group.last = stream_id(0, 0)
    group.entries_read = COUNT_UNKNOWN
    for i in range(group.summary.writer_count):
        _cursors(group)[i] = stream_id(0, 0)


cdef int _merge_position(ConsumerGroup* group, Slice value) noexcept nogil:
    """Of the values with the highest epoch, take the maximum of each field."""
    cdef Reader r = reader_of(value)
    cdef StreamId cursor
    cdef uint64_t writer
    cdef size_t i
    if get_u8(&r) != PACKED_FIVE_ITEMS:
        return _damaged_record()
    cdef uint64_t epoch = _unpack_unsigned(&r, get_u8(&r))
    if epoch < group.epoch:
        return Status.OK
    if epoch > group.epoch:
        group.epoch = epoch
        _clear_position(group)
    group.floor = id_higher(group.floor, _unpack_id(&r))
    group.last = id_higher(group.last, _unpack_id(&r))
    cdef int64_t entries_read = _unpack_count(&r)
    group.entries_read = max(group.entries_read, entries_read)
    cdef uint64_t left = _unpack_map_size(&r)
    while left and not r.failed:
        left -= 1
        writer = _unpack_unsigned(&r, get_u8(&r))
        cursor = _unpack_id(&r)
        for i in range(group.summary.writer_count):
            if group.summary.writers[i].id == writer:
                _cursors(group)[i] = id_higher(_cursors(group)[i], cursor)
    return _damaged_record() if r.failed or reader_left(&r) else Status.OK


cdef int _pack_digits(Buffer* into, int first, uint64_t value, int count) noexcept nogil:
    cdef uint8_t digits[8]
    store_ordered(digits, value)
    return put_u8(into, <uint8_t>first) or put_bytes(into, digits + 8 - count, count)


cdef int _pack_unsigned(Buffer* into, uint64_t value) noexcept nogil:
    cdef int width = 3 if value >> 32 else 2 if value >> 16 else 1 if value >> 8 else 0
    if value < 0x80:
        return put_u8(into, <uint8_t>value)
    return _pack_digits(into, PACKED_UNSIGNED + width, value, 1 << width)


cdef int _pack_id(Buffer* into, StreamId value) noexcept nogil:
    cdef uint8_t packed[2 + STREAM_ID_BYTES]
    packed[0], packed[1] = PACKED_BYTES, STREAM_ID_BYTES
    store_id(packed + 2, value)
    return put_bytes(into, packed, sizeof(packed))


cdef int _pack_position(Buffer* into, const ConsumerGroup* group) noexcept nogil:
    cdef size_t i, count = group.summary.writer_count
    into.size = 0
    cdef int status = (
        put_u8(into, PACKED_FIVE_ITEMS)
        or _pack_unsigned(into, group.epoch)
        or _pack_id(into, group.floor)
        or _pack_id(into, group.last)
        or (put_u8(into, PACKED_NIL) if group.entries_read < 0 else _pack_unsigned(into, group.entries_read))
        or (put_u8(into, PACKED_SHORT_MAP + count) if count < 16 else _pack_digits(into, PACKED_MAP + 1, count, 4))
    )
    for i in range(count):
        status = status or _pack_unsigned(into, group.summary.writers[i].id) or _pack_id(into, _cursors(group)[i])
    return status


# ---- loading and saving ----


cdef int group_load_stream(Keyspace keys, ConsumerGroup* group, Slice key) noexcept nogil:
    cdef int found = op_stream_load(keys, key, &group.summary)
    group.key = key
    group.stream_exists = found > 0
    group.first_known = False
    return found


cdef int group_select(Keyspace keys, ConsumerGroup* group, Slice name) noexcept nogil:
    cdef size_t i
    if buffer_reserve(&group.cursors, group.summary.writer_count * sizeof(StreamId)) < 0:
        return Status.ERR_MEMORY
    group.name = name
    group.epoch = group.staged.size = group.staged_count = 0
    group.moved = group.writes = False
    group.acknowledgements = COUNT_UNKNOWN
    _clear_position(group)
    cdef int found = record_load(keys, group, STREAM_GROUP, name) if group.stream_exists else 0
    for i in range(keys.element.size if found > 0 else 0):
        if _merge_position(group, keys.element.dots[i].value) < 0:
            return _damaged_record()
    return found


cdef int _put_record(Keyspace keys, ConsumerGroup* group, uint8_t tag, Slice rest, const Slice* value) noexcept nogil:
    """A part of the change that writes a record, or with NULL removes it."""
    cdef int found = record_load(keys, group, tag, rest)
    cdef Slice name = buffer_slice(&group.record)
    if found < 0 or value == NULL:
        return put_element(keys, KIND_STREAM, name, 0, empty_slice(), 0, True) if found > 0 else found
    if name.size > <size_t>MAX_KEY:
        return fault_key(Status.ERR_TOO_LARGE, group.key)
    return put_element(keys, KIND_STREAM, name, ELEMENT_WRITE, value[0], 0, True)


cdef bint _horizon_covers_element(Keyspace keys) noexcept nogil:
    cdef size_t i
    for i in range(keys.element.size):
        if not vector_covers(keys.background(), keys.element.dots[i].dot.origin, keys.element.dots[i].dot.timestamp):
            return False
    return True


cdef int _collect_acknowledgements(Keyspace keys, ConsumerGroup* group) noexcept nogil:
    """Remove tombstones that every member has seen, with the pending records that they override."""
    cdef Walk walk
    cdef Slice reference
    cdef size_t budget = COLLECTED_MAX + group.staged_count
    cdef int status = group_has_acknowledgements(keys, group)
    if status <= 0:
        return status
    status = records_open(keys, group, STREAM_ACKNOWLEDGED, &walk)
    while status == Status.OK and budget:
        budget -= 1
        status = walk_next(&walk, keys.lsm, &reference)
        if status <= 0:
            break
        if walk_element(&walk, keys.lsm, &keys.element) < 0:
            status = _damaged_record()
        elif _horizon_covers_element(keys):
            status = (
                _put_record(keys, group, STREAM_ACKNOWLEDGED, reference, NULL)
                or _put_record(keys, group, STREAM_PENDING, reference, NULL)
            )
    walk_free(&walk, keys.lsm)
    return min(status, 0)


cdef int group_save(Keyspace keys, ConsumerGroup* group) noexcept nogil:
    cdef Reader r = reader_of(buffer_slice(&group.staged))
    cdef Slice rest, value
    cdef uint8_t tag, action
    cdef int status
    if not group_changed(group):
        return Status.OK
    # A change that only removes leaves the summary alone, so that it does not undo a concurrent DEL.
    if group.moved or group.writes:
        status = stream_delta_begin(keys, &group.summary)
    else:
        status = delta_begin(keys) or min(put_removals(keys, KIND_STREAM), 0)
    # First, because of two parts for one element the later one counts.
    status = status or _collect_acknowledgements(keys, group)
    while status == Status.OK and reader_left(&r):
        tag = get_u8(&r)
        rest = get_slice(&r)
        action = get_u8(&r)
        if action == STAGED_WRITE:
            value = get_slice(&r)
            status = _put_record(keys, group, tag, rest, &value)
        else:
            status = _put_record(keys, group, tag, rest, NULL)
    if status == Status.OK and group.moved:
        status = _pack_position(&group.staged, group)
        value = buffer_slice(&group.staged)
        status = status or _put_record(keys, group, STREAM_GROUP, group.name, &value)
    return status or delta_end(keys)


cdef int group_destroy(Keyspace keys, ConsumerGroup* group) noexcept nogil:
    cdef Walk walk
    cdef Slice rest
    cdef int tag, status = record_stage_removal(group, STREAM_GROUP, group.name)
    for tag in range(STREAM_CONSUMER, STREAM_ACKNOWLEDGED + 1):
        if status < 0:
            break
        status = records_open(keys, group, tag, &walk)
        while status == Status.OK:
            status = walk_next(&walk, keys.lsm, &rest)
            if status <= 0:
                break
            status = record_stage_removal(group, tag, rest)
        walk_free(&walk, keys.lsm)
    group.acknowledgements = False
    return status


# ---- the position ----


cdef int group_find_first(Keyspace keys, ConsumerGroup* group) noexcept nogil:
    cdef EntryWalk walk
    if group.first_known:
        return Status.OK
    cdef int status = entries_open(keys, &walk, stream_id(0, 0), id_max(), 1, False) or entries_next(keys, &walk)
    group.first, group.first_known = walk.id, status >= 0
    walk_free(&walk.walk, keys.lsm)
    return min(status, 0)


cdef void _advance_cursors(ConsumerGroup* group, StreamId entry) noexcept nogil:
    cdef size_t i
    for i in range(group.summary.writer_count):
        _cursors(group)[i] = id_higher(_cursors(group)[i], id_lower(entry, group.summary.writers[i].last))
    group.moved = True


cdef void group_skip_to(ConsumerGroup* group, StreamId entry) noexcept nogil:
    if id_less(group.summary.last, entry):
        group.floor = id_higher(group.floor, entry)
    group.last = id_higher(group.last, entry)
    _advance_cursors(group, entry)


cdef void group_start_at(ConsumerGroup* group, StreamId entry, int64_t entries_read) noexcept nogil:
    _clear_position(group)
    group.entries_read = entries_read
    group_skip_to(group, entry)


cdef inline bint _is_zero_id(StreamId entry) noexcept nogil:
    return entry.ms == 0 and entry.seq == 0


cdef bint _deleted_from(const Summary* summary, StreamId entry) noexcept nogil:
    """Whether an entry at or above this ID may have been deleted, other than by trimming."""
    return summary.length != 0 and not _is_zero_id(summary.max_deleted) and not id_less(summary.max_deleted, entry)


cdef int64_t _ordinal(const ConsumerGroup* group, StreamId entry) noexcept nogil:
    """How many entries were ever added up to this ID, where the counters tell that. Needs `first`."""
    cdef const Summary* summary = &group.summary
    cdef uint64_t count = summary.added
    if count == 0 or (summary.length == 0 and not id_less(summary.last, entry)):
        pass
    elif (not _is_zero_id(entry) and id_less(entry, summary.max_deleted)) or id_less(summary.last, entry):
        return COUNT_UNKNOWN
    elif not id_equal(entry, summary.last):
        if id_less(group.first, entry) or _deleted_from(summary, group.first):
            return COUNT_UNKNOWN
        count = count - summary.length + id_equal(entry, group.first)
    return <int64_t>count if count <= <uint64_t>INT64_MAX else COUNT_UNKNOWN


cdef int _undelivered_open(Keyspace keys, ConsumerGroup* group, Delivery* delivery, uint64_t limit) noexcept nogil:
    """Leaves `opened` False if every cursor is at its writer's last entry."""
    cdef const Writer* writer
    cdef StreamId start, low = id_max(), high = stream_id(0, 0)
    cdef size_t i
    delivery.opened = False
    delivery.count = 0
    delivery.reached = id_max()
    for i in range(group.summary.writer_count):
        writer = &group.summary.writers[i]
        start = id_higher(_cursors(group)[i], group.floor)
        if id_less(start, writer.last):
            if not id_less(start, writer.gap_start) and id_less(start, writer.gap_end):
                start = writer.gap_end
            low = id_lower(low, id_higher(start, writer.first))
            high = id_higher(high, writer.last)
            delivery.opened = True
    return entries_open(keys, &delivery.entries, low, high, limit, False) if delivery.opened else Status.OK


cdef int _undelivered_next(Keyspace keys, ConsumerGroup* group, Delivery* delivery) noexcept nogil:
    cdef EntryWalk* walk = &delivery.entries
    cdef size_t i
    cdef int status
    while delivery.opened:
        status = entries_next(keys, walk)
        if status <= 0:
            return status
        for i in range(group.summary.writer_count):
            if group.summary.writers[i].id == walk.writer and id_less(
                id_higher(_cursors(group)[i], group.floor), walk.id
            ):
                entries_take(walk)
                delivery.count += 1
                if walk.left == 0:
                    delivery.reached = walk.id
                return 1
    return 0


cdef int delivery_open(Keyspace keys, ConsumerGroup* group, Delivery* delivery, uint64_t limit) noexcept nogil:
    cdef int status = _undelivered_open(keys, group, delivery, limit)
    return group_find_first(keys, group) if status == Status.OK and delivery.opened else status


cdef int delivery_next(Keyspace keys, ConsumerGroup* group, Delivery* delivery) noexcept nogil:
    cdef int status = _undelivered_next(keys, group, delivery)
    if status <= 0:
        return status
    cdef StreamId entry = delivery.entries.id
    cdef bint late = not id_less(group.last, entry)
    cdef bint consecutive = not id_less(group.last, group.first) and not _deleted_from(&group.summary, group.last)
    if group.entries_read >= 0 and (late or consecutive):
        group.entries_read += group.entries_read < INT64_MAX
    elif not late and group.summary.added:
        group.entries_read = _ordinal(group, entry)
    group.last = id_higher(group.last, entry)
    return 1


cdef void delivery_close(Keyspace keys, ConsumerGroup* group, Delivery* delivery) noexcept nogil:
    cdef const Summary* summary = &group.summary
    cdef size_t i
    if not delivery.opened:
        return
    walk_free(&delivery.entries.walk, keys.lsm)
    _advance_cursors(group, delivery.reached)
    for i in range(summary.writer_count):
        if id_less(_cursors(group)[i], summary.writers[i].last):
            return
    if summary.writer_count > 1 and delivery.count:
        # Counts of concurrent reads do not add up; a group that has caught up has read everything.
        group.entries_read = <int64_t>min(summary.added, <uint64_t>INT64_MAX)


cdef int group_lag(Keyspace keys, ConsumerGroup* group, int64_t* lag) noexcept nogil:
    cdef const Summary* summary = &group.summary
    cdef Delivery ahead
    cdef int64_t read = group.entries_read
    cdef int status
    ahead.count = lag[0] = 0
    if summary.writer_count > 1:
        # The counters know nothing of late entries.
        status = _undelivered_open(keys, group, &ahead, EXACT_LAG_MAX) or 1
        while status > 0:
            status = _undelivered_next(keys, group, &ahead)
        if ahead.opened:
            walk_free(&ahead.entries.walk, keys.lsm)
        if status < 0 or ahead.count < EXACT_LAG_MAX:
            lag[0] = ahead.count
            return status
    if summary.added == 0 or summary.length == 0:
        return Status.OK
    status = group_find_first(keys, group)
    if id_less(id_higher(group.last, summary.max_deleted), group.first):
        lag[0] = summary.length
        return status
    if read < 0 or _deleted_from(summary, group.last):
        read = _ordinal(group, group.last)
    if read < 0:
        lag[0] = INT64_MIN
    else:
        lag[0] = <int64_t>(summary.added - <uint64_t>read)
        if ahead.count:
            lag[0] = max(lag[0], <int64_t>ahead.count)
    return status
