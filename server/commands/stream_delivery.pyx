"""XACK, and XREADGROUP of a known consumer for the new entries of one stream.

They write the same records as api/stream_groups.py (docs/internals/formats/stream.md). Every other XREADGROUP, and one
that meets concurrently written records, runs the row's fallback in stream_group_commands.py.
"""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.stdlib cimport qsort
from libc.string cimport memcmp

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.clock cimport vector_covers
from everwrite.crdt.state cimport KIND_STREAM, MAX_KEY, element_decode
from everwrite.crdt.stream_format cimport (
    ENTRY_NAME_BYTES, STREAM_ID_BYTES, StreamId, id_equal, id_less, id_max, load_id, store_id, store_ordered, stream_id,
)
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element, put_removals
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.streams cimport (
    EntryWalk, Summary, Writer, entries_next, entries_open, entries_take, op_stream_load, stream_delta_begin,
)
from everwrite.replica.store cimport Store
from everwrite.server.commands.store_calls cimport run_python
from everwrite.server.commands.stream_commands cimport id_argument, insert_header, reply_entry
from everwrite.server.redis.dispatch cimport Call, client_key
from everwrite.server.redis.replies cimport is_word, reply_count, reply_status
from everwrite.server.redis.resp cimport reply_array, reply_bulk, reply_header
from everwrite.server.redis.values cimport reply_null_array
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, get_bytes, get_u8, load_u64, put_bytes,
    put_u8, put_u64, reader_left, reader_of, slice_of, store_u32_big,
)
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status, fault_corrupt

cdef enum:
    TAG_GROUP = 2
    TAG_CONSUMER = 3
    TAG_PENDING = 4
    TAG_ACKNOWLEDGED = 5
    REFERENCE_BYTES = ENTRY_NAME_BYTES - 1
    CURSORS_MAX = 15            # the longest map that msgpack encodes in one byte
    SHORT_NAME_BYTES = 1024
    COLLECTED_MAX = 512         # tombstones that a change removes, beyond as many as it can add
    # A poll that finds nothing refreshes the consumer's seen time only this often. Each refresh is a replicated write.
    SEEN_MS = 50
    SEEN_SLOW_MS = 5000

SEEN_INTERVAL_MS = SEEN_MS
SEEN_INTERVAL_SLOW_MS = SEEN_SLOW_MS


cdef struct GroupRecords:
    # Access to the records of one group of the loaded stream.
    Slice group
    Buffer name
    Buffer value
    bint has_tombstones


cdef struct GroupPosition:
    uint64_t epoch
    StreamId floor
    StreamId last
    int64_t entries_read            # -1: unknown
    StreamId cursors[CURSORS_MAX]   # by the index of the summary's writers


cdef struct Delivery:
    Slice key
    Slice consumer
    uint64_t limit
    int64_t block_ms                # -1: do not block
    bint no_ack
    int64_t seen_ms
    int64_t active_ms
    Summary summary
    GroupPosition position


# ---- records ----


cdef void _records_init(GroupRecords* records, Slice group) noexcept nogil:
    records.group = group
    buffer_init(&records.name)
    buffer_init(&records.value)


cdef void _records_free(GroupRecords* records) noexcept nogil:
    buffer_free(&records.name)
    buffer_free(&records.value)


cdef int _name_record(GroupRecords* records, uint8_t tag, Slice rest) noexcept nogil:
    cdef uint8_t size[4]
    records.name.size = 0
    cdef int failed = put_u8(&records.name, tag)
    if tag != TAG_GROUP:
        store_u32_big(size, <unsigned int>records.group.size)
        failed |= put_bytes(&records.name, size, 4)
    failed |= put_bytes(&records.name, records.group.data, records.group.size)
    failed |= put_bytes(&records.name, rest.data, rest.size)
    return Status.ERR_MEMORY if failed else Status.OK


cdef int _load_record(Keyspace keys, GroupRecords* records, uint8_t tag, Slice rest) noexcept nogil:
    """Into `keys.element`: 1, 0 or an error."""
    return _name_record(records, tag, rest) or keys.load_element(KIND_STREAM, buffer_slice(&records.name))


cdef int _write_record(Keyspace keys, GroupRecords* records, uint8_t tag, Slice rest) noexcept nogil:
    cdef int status = _load_record(keys, records, tag, rest)
    if status < 0:
        return status
    return put_element(
        keys, KIND_STREAM, buffer_slice(&records.name), ELEMENT_WRITE, buffer_slice(&records.value), 0, True
    )


cdef int _remove_record(Keyspace keys, GroupRecords* records, uint8_t tag, Slice rest) noexcept nogil:
    cdef int status = _load_record(keys, records, tag, rest)
    if status <= 0:
        return status
    return put_element(keys, KIND_STREAM, buffer_slice(&records.name), 0, empty_slice(), 0, True)


cdef int _walk_records(Keyspace keys, GroupRecords* records, uint8_t tag, Slice begin, Walk* walk) noexcept nogil:
    """Open a walk over the records whose names continue with `begin`. `walk_free` is due in any case."""
    cdef int status = keys.walk_elements(KIND_STREAM, walk) or _name_record(records, tag, begin)
    return (
        status
        or put_bytes(&walk.prefix, records.name.data, records.name.size)
        or put_bytes(&walk.edge, records.name.data, records.name.size)
    )


cdef int _find_tombstones(Keyspace keys, GroupRecords* records) noexcept nogil:
    cdef Walk walk
    cdef Slice rest
    cdef int status = _walk_records(keys, records, TAG_ACKNOWLEDGED, empty_slice(), &walk)
    if status == Status.OK:
        status = walk_next(&walk, keys.lsm, &rest)
    walk_free(&walk, keys.lsm)
    records.has_tombstones = status > 0
    return min(status, 0)


cdef bint _horizon_covers_element(Keyspace keys) noexcept nogil:
    cdef size_t i
    for i in range(keys.element.size):
        if not vector_covers(keys.background(), keys.element.dots[i].dot.origin, keys.element.dots[i].dot.timestamp):
            return False
    return True


cdef int _collect_tombstones(Keyspace keys, GroupRecords* records, size_t added, const uint8_t* end) noexcept nogil:
    """Remove the tombstones that every member has seen, and what they override; only below the reference `end`."""
    cdef Walk walk
    cdef Slice reference
    cdef size_t budget = COLLECTED_MAX + added
    if not records.has_tombstones:
        return Status.OK
    cdef int status = _walk_records(keys, records, TAG_ACKNOWLEDGED, empty_slice(), &walk)
    while status >= 0 and budget:
        budget -= 1
        status = walk_next(&walk, keys.lsm, &reference)
        if status <= 0 or (end != NULL and memcmp(reference.data, end, min(reference.size, REFERENCE_BYTES)) >= 0):
            break
        if element_decode(&keys.element, keys.lsm.value(walk.it)) < 0:
            status = fault_corrupt(b"key state", 0, b"an element of a stream cannot be decoded")
        elif not _horizon_covers_element(keys):
            break
        else:
            status = (
                _remove_record(keys, records, TAG_ACKNOWLEDGED, reference)
                or _remove_record(keys, records, TAG_PENDING, reference)
            )
    walk_free(&walk, keys.lsm)
    return min(status, 0)


# ---- the group's record, in msgpack ----


cdef uint64_t _unpack_unsigned(Reader* r, uint8_t first) noexcept nogil:
    cdef uint64_t value = 0
    cdef int _byte
    if first < 0x80:
        return first
    if not 0xCC <= first <= 0xCF:
        r.failed = True
        return 0
    for _byte in range(1 << (first - 0xCC)):
        value = value << 8 | get_u8(r)
    return value


cdef StreamId _unpack_id(Reader* r) noexcept nogil:
    cdef Slice packed = get_bytes(r, 2 + STREAM_ID_BYTES)
    if r.failed or packed.data[0] != 0xC4 or packed.data[1] != STREAM_ID_BYTES:
        r.failed = True
        return stream_id(0, 0)
    return load_id(packed.data + 2)


cdef bint _unpack_position(Slice record, const Summary* summary, GroupPosition* position) noexcept nogil:
    """False: the record has a form that only the fallback reads."""
    cdef Reader r = reader_of(record)
    cdef uint64_t number
    cdef StreamId cursor
    cdef size_t i
    cdef int _cursor
    if get_u8(&r) != 0x95:
        return False
    position.epoch = _unpack_unsigned(&r, get_u8(&r))
    position.floor = _unpack_id(&r)
    position.last = _unpack_id(&r)
    cdef uint8_t first = get_u8(&r)
    number = 0 if first == 0xC0 else _unpack_unsigned(&r, first)
    position.entries_read = -1 if first == 0xC0 else <int64_t>number
    first = get_u8(&r)
    if number > <uint64_t>INT64_MAX // 2 or first >> 4 != 8:
        return False
    for i in range(summary.writer_count):
        position.cursors[i] = stream_id(0, 0)
    for _cursor in range(first & 15):
        number = _unpack_unsigned(&r, get_u8(&r))
        cursor = _unpack_id(&r)
        for i in range(summary.writer_count):
            if summary.writers[i].id == number:
                position.cursors[i] = cursor
    return not r.failed and reader_left(&r) == 0


cdef int _pack_unsigned(Buffer* into, uint64_t value) noexcept nogil:
    cdef uint8_t digits[8]
    cdef int width = 3 if value >> 32 else 2 if value >> 16 else 1 if value >> 8 else 0
    if value < 0x80:
        return put_u8(into, <uint8_t>value)
    store_ordered(digits, value)
    return put_u8(into, 0xCC + width) or put_bytes(into, digits + 8 - (1 << width), 1 << width)


cdef int _pack_id(Buffer* into, StreamId value) noexcept nogil:
    cdef uint8_t packed[2 + STREAM_ID_BYTES]
    packed[0], packed[1] = 0xC4, STREAM_ID_BYTES
    store_id(packed + 2, value)
    return put_bytes(into, packed, sizeof(packed))


cdef int _pack_position(Buffer* into, const Summary* summary, const GroupPosition* position) noexcept nogil:
    cdef size_t i
    into.size = 0
    cdef int status = (
        put_u8(into, 0x95)
        or _pack_unsigned(into, position.epoch)
        or _pack_id(into, position.floor)
        or _pack_id(into, position.last)
        or (put_u8(into, 0xC0) if position.entries_read < 0 else _pack_unsigned(into, position.entries_read))
        or put_u8(into, <uint8_t>(0x80 + summary.writer_count))
    )
    for i in range(summary.writer_count):
        status = status or _pack_unsigned(into, summary.writers[i].id) or _pack_id(into, position.cursors[i])
    return status


# ---- XREADGROUP ----


cdef inline StreamId _higher_id(StreamId a, StreamId b) noexcept nogil:
    return b if id_less(a, b) else a


cdef inline StreamId _lower_id(StreamId a, StreamId b) noexcept nogil:
    return a if id_less(a, b) else b


cdef bint _parse_delivery(Call* call, Delivery* read) noexcept nogil:
    """Whether the command is `XREADGROUP GROUP group consumer [valid options] STREAMS key >`."""
    cdef const Slice* args = call.args
    cdef size_t at = 4, end = call.count - 3
    cdef int64_t number
    if not is_word(args[1], b"GROUP") or args[2].size + args[3].size > SHORT_NAME_BYTES:
        return False
    if not is_word(args[end], b"STREAMS") or args[end + 2].size != 1 or args[end + 2].data[0] != c'>':
        return False
    read.key, read.consumer = args[end + 1], args[3]
    read.limit, read.block_ms, read.no_ack = UINT64_MAX, -1, False
    while at < end:
        if is_word(args[at], b"NOACK"):
            read.no_ack = True
            at += 1
            continue
        if at + 1 == end or not parse_integer(args[at + 1], &number) or not 0 <= number <= INT64_MAX // 2:
            return False
        if is_word(args[at], b"COUNT"):
            read.limit = <uint64_t>number if number else UINT64_MAX
        elif is_word(args[at], b"BLOCK"):
            read.block_ms = number
        else:
            return False
        at += 2
    return True


cdef bint _load_delivery(Keyspace keys, GroupRecords* records, Delivery* read) noexcept nogil:
    """Whether the group and the consumer exist with one value each, and the counters are in their usual range."""
    cdef Summary* summary = &read.summary
    if op_stream_load(keys, read.key, summary) <= 0 or summary.writer_count > CURSORS_MAX:
        return False
    if not summary.length <= summary.added <= <uint64_t>INT64_MAX:
        return False
    if _load_record(keys, records, TAG_GROUP, empty_slice()) <= 0 or keys.element.size != 1:
        return False
    if not _unpack_position(keys.element.dots[0].value, summary, &read.position):
        return False
    if _load_record(keys, records, TAG_CONSUMER, read.consumer) <= 0 or keys.element.size != 1:
        return False
    if keys.element.dots[0].value.size != 16:
        return False
    read.seen_ms = <int64_t>load_u64(keys.element.dots[0].value.data)
    read.active_ms = <int64_t>load_u64(keys.element.dots[0].value.data + 8)
    return True


cdef bint _undelivered_range(const Delivery* read, StreamId* low, StreamId* high) noexcept nogil:
    """The IDs between which the group's next entries are. False if every cursor is at its writer's last entry."""
    cdef const Writer* writer
    cdef StreamId start
    cdef bint found = False
    cdef size_t i
    low[0], high[0] = id_max(), stream_id(0, 0)
    for i in range(read.summary.writer_count):
        writer = &read.summary.writers[i]
        start = _higher_id(read.position.cursors[i], read.position.floor)
        if id_less(start, writer.last):
            if not id_less(start, writer.gap_start) and id_less(start, writer.gap_end):
                start = writer.gap_end
            low[0] = _lower_id(low[0], _higher_id(start, writer.first))
            high[0] = _higher_id(high[0], writer.last)
            found = True
    return found


cdef bint _is_undelivered(const Delivery* read, const EntryWalk* walk) noexcept nogil:
    cdef size_t i
    for i in range(read.summary.writer_count):
        if read.summary.writers[i].id == walk.writer:
            return id_less(_higher_id(read.position.cursors[i], read.position.floor), walk.id)
    return False


cdef int _first_entry_id(Keyspace keys, StreamId* first) noexcept nogil:
    cdef EntryWalk walk
    cdef int status = entries_open(keys, &walk, stream_id(0, 0), id_max(), 1, False) or entries_next(keys, &walk)
    first[0] = walk.id
    walk_free(&walk.walk, keys.lsm)
    return min(status, 0)


cdef int64_t _entry_ordinal(const Summary* summary, StreamId first, StreamId entry) noexcept nogil:
    """How many entries were ever added up to an existing one; -1 if the counters do not tell."""
    if id_less(entry, summary.max_deleted) or id_less(summary.last, entry):
        return -1
    if id_equal(entry, summary.last):
        return summary.added
    return summary.added - summary.length + 1 if id_less(summary.max_deleted, first) and id_equal(entry, first) else -1


cdef void _count_delivered(Delivery* read, StreamId first, StreamId entry) noexcept nogil:
    cdef GroupPosition* position = &read.position
    cdef StreamId deleted = read.summary.max_deleted
    cdef bint late = not id_less(position.last, entry)
    cdef bint consecutive = not id_less(position.last, first) and id_less(deleted, position.last)
    if position.entries_read >= 0 and (late or consecutive):
        position.entries_read += 1
    elif not late:
        position.entries_read = _entry_ordinal(&read.summary, first, entry)
    position.last = _higher_id(position.last, entry)


cdef int _deliver(Keyspace keys, Call* call, Delivery* read, StreamId low, StreamId high) noexcept nogil:
    """Reply with the undelivered entries, put their references into `call.scratch`, and advance the position."""
    cdef EntryWalk walk
    cdef StreamId first, reached = id_max()
    cdef const Summary* summary = &read.summary
    cdef bint caught_up = True
    cdef size_t i
    cdef int status = _first_entry_id(keys, &first)
    if status < 0:
        return status
    status = entries_open(keys, &walk, low, high, read.limit, False)
    while status >= 0 and not call.reply.failed:
        status = entries_next(keys, &walk)
        if status <= 0:
            break
        if _is_undelivered(read, &walk):
            status = reply_entry(call.reply, &walk) or put_bytes(call.scratch, walk.name.data + 1, REFERENCE_BYTES)
            _count_delivered(read, first, walk.id)
            entries_take(&walk)
            if walk.left == 0:
                reached = walk.id
    walk_free(&walk.walk, keys.lsm)
    for i in range(summary.writer_count):
        read.position.cursors[i] = _higher_id(read.position.cursors[i], _lower_id(reached, summary.writers[i].last))
        caught_up = caught_up and not id_less(read.position.cursors[i], summary.writers[i].last)
    if summary.writer_count > 1 and call.scratch.size and caught_up:
        # Counts of concurrent reads do not add up; a group that has caught up has read everything.
        read.position.entries_read = summary.added
    return min(status, 0)


cdef int _save_delivery(
    Keyspace keys, GroupRecords* records, Delivery* read, Slice pending, int64_t now
) noexcept nogil:
    """Write the pending entries with these references, the consumer and the group, as one change."""
    cdef Buffer* value = &records.value
    cdef Slice reference
    cdef size_t i, count = pending.size // REFERENCE_BYTES
    cdef int status = (
        _find_tombstones(keys, records)
        or stream_delta_begin(keys, &read.summary)
        or put_u64(value, now) or put_u64(value, 1) or put_bytes(value, read.consumer.data, read.consumer.size)
    )
    for i in range(count):
        reference = slice_of(pending.data + i * REFERENCE_BYTES, REFERENCE_BYTES)
        status = status or _write_record(keys, records, TAG_PENDING, reference)
        if records.has_tombstones:
            status = status or _remove_record(keys, records, TAG_ACKNOWLEDGED, reference)
    value.size = 0
    return (
        status
        or put_u64(value, now) or put_u64(value, now if count else read.active_ms)
        or _write_record(keys, records, TAG_CONSUMER, read.consumer)
        or _pack_position(value, &read.summary, &read.position)
        or _write_record(keys, records, TAG_GROUP, empty_slice())
        or _collect_tombstones(keys, records, count, pending.data if count else NULL)
        or delta_end(keys)
    )


cdef void _run_delivery(Keyspace keys, Call* call, GroupRecords* records, Delivery* read) noexcept nogil:
    cdef StreamId low, high
    cdef size_t start, mark = call.reply.out.size
    cdef int64_t now = keys.clock.now_ms()
    cdef int64_t interval = SEEN_SLOW_MS if read.block_ms >= 0 or keys.stream_id_tag else SEEN_MS
    cdef bint moves = _undelivered_range(read, &low, &high)
    cdef int status = Status.OK
    if moves:
        reply_header(call.reply, c'%' if call.reply.protocol == 3 else c'*', 1)
        if call.reply.protocol == 2:
            reply_array(call.reply, 2)
        reply_bulk(call.reply, client_key(call, read.key))
        start = call.reply.out.size
        status = _deliver(keys, call, read, low, high)
        if call.reply.failed:
            return
        insert_header(call.reply, start, c'*', call.scratch.size // REFERENCE_BYTES)
    if status == Status.OK and (moves or now - read.seen_ms >= interval):
        status = _save_delivery(keys, records, read, empty_slice() if read.no_ack else buffer_slice(call.scratch), now)
    if status < 0:
        call.reply.out.size = mark
        reply_status(call.reply, status)
    elif call.scratch.size == 0:
        call.reply.out.size = mark
        reply_null_array(call.reply)
        if read.block_ms >= 0 and call.retry != NULL:
            call.retry.size = 0
            call.blocks = True
            call.block_ms = read.block_ms


cdef void run_xreadgroup(Store store, Call* call) noexcept nogil:
    cdef Delivery read
    cdef GroupRecords records
    _records_init(&records, call.args[2])
    if _parse_delivery(call, &read) and _load_delivery(store.keyspace, &records, &read):
        _run_delivery(store.keyspace, call, &records, &read)
    else:
        run_python(store, call)
    _records_free(&records)


# ---- XACK ----


cdef int _by_stored_id(const void* left, const void* right) noexcept nogil:
    return memcmp(left, right, STREAM_ID_BYTES)


cdef int _find_pending(Keyspace keys, GroupRecords* records, const uint8_t* entry, Buffer* found) noexcept nogil:
    """Append the references of the pending entries with a stored ID."""
    cdef Walk walk
    cdef Slice writer, reference
    cdef int status = _walk_records(keys, records, TAG_PENDING, slice_of(entry, STREAM_ID_BYTES), &walk)
    while status >= 0:
        status = walk_next(&walk, keys.lsm, &writer)
        if status <= 0:
            break
        if writer.size != REFERENCE_BYTES - STREAM_ID_BYTES:
            status = fault_corrupt(b"key state", 0, b"the name of a pending entry cannot be decoded")
            break
        reference = slice_of(writer.data - STREAM_ID_BYTES, REFERENCE_BYTES)
        status = _load_record(keys, records, TAG_ACKNOWLEDGED, reference) if records.has_tombstones else 0
        if status == 0:
            status = put_bytes(found, reference.data, reference.size)
    walk_free(&walk, keys.lsm)
    return status


cdef int _acknowledge(Keyspace keys, GroupRecords* records, Summary* summary, Slice references) noexcept nogil:
    cdef Slice reference
    cdef size_t i, count = references.size // REFERENCE_BYTES
    cdef int status
    if keys.stream_id_tag:
        status = stream_delta_begin(keys, summary)
    else:
        status = delta_begin(keys) or min(put_removals(keys, KIND_STREAM), 0)
    for i in range(count):
        reference = slice_of(references.data + i * REFERENCE_BYTES, REFERENCE_BYTES)
        status = status or _remove_record(keys, records, TAG_PENDING, reference)
        # Another region may deliver or claim the entry before it hears of this; the tombstone overrides that.
        if keys.stream_id_tag:
            status = status or _write_record(keys, records, TAG_ACKNOWLEDGED, reference)
    return status or _collect_tombstones(keys, records, count, NULL) or delta_end(keys)


cdef void _run_acknowledgements(Keyspace keys, Call* call, GroupRecords* records, Buffer* found) noexcept nogil:
    cdef Summary summary
    cdef StreamId entry
    cdef uint8_t stored[STREAM_ID_BYTES]
    cdef const uint8_t* at
    cdef size_t i, count = call.count - 3
    cdef int status = op_stream_load(keys, call.args[1], &summary)
    if status > 0:
        status = _load_record(keys, records, TAG_GROUP, empty_slice()) if records.group.size < <size_t>MAX_KEY else 0
    if status <= 0:
        reply_count(call.reply, status, 0)
        return
    status = _find_tombstones(keys, records)
    for i in range(count):
        if not id_argument(call.reply, call.args[3 + i], 0, True, &entry):
            return
        store_id(stored, entry)
        status = status or put_bytes(call.scratch, stored, STREAM_ID_BYTES)
    if status == Status.OK:
        qsort(call.scratch.data, count, STREAM_ID_BYTES, _by_stored_id)
        for i in range(count):
            at = call.scratch.data + i * STREAM_ID_BYTES
            if i == 0 or _by_stored_id(at - STREAM_ID_BYTES, at):
                status = status or _find_pending(keys, records, at, found)
    if status == Status.OK and found.size:
        status = _acknowledge(keys, records, &summary, buffer_slice(found))
    reply_count(call.reply, status, found.size // REFERENCE_BYTES)


cdef void run_xack(Store store, Call* call) noexcept nogil:
    cdef GroupRecords records
    cdef Buffer found
    _records_init(&records, call.args[2])
    buffer_init(&found)
    _run_acknowledgements(store.keyspace, call, &records, &found)
    buffer_free(&found)
    _records_free(&records)
