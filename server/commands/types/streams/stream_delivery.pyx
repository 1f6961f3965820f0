"""XREADGROUP and XACK."""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint64_t
from libc.stdlib cimport qsort

from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call, client_key
from everwrite.server.commands.resp.replies cimport is_word
from everwrite.server.commands.resp.resp cimport Reply, reply_array, reply_bulk, reply_integer
from everwrite.server.commands.resp.values cimport integer_argument, reply_null_array
from everwrite.server.commands.types.streams.stream_commands cimport (
    block_argument, distinct_ids, id_argument, insert_header, is_symbol, parse_stream_id, reply_entry, reply_stream_id,
)
from everwrite.server.commands.types.streams.stream_groups cimport (
    ACTIVITY_BLOCKED, ACTIVITY_POLLED, ACTIVITY_SERVED, REPEATS_MAX, open_group, refuse_with, run_with_group,
    save_with_consumer,
)
from everwrite.storage.walk cimport walk_free
from everwrite.types.streams.consumer_groups cimport (
    ConsumerGroup, Delivery, delivery_close, delivery_next, delivery_open, group_load_stream, group_save, group_select,
)
from everwrite.types.streams.pending_entries cimport (
    PendingEntry, PendingWalk, pending_body, pending_next, pending_open, pending_stage, pending_stage_removal,
)
from everwrite.types.streams.stream_format cimport StreamId, id_equal, id_increment, id_less, id_max, stream_id
from everwrite.util.coding cimport Slice, put_bytes, slice_equal
from everwrite.util.decimals cimport parse_integer
from everwrite.util.slice_order cimport compare_slices
from everwrite.util.status cimport Status


cdef struct GroupRead:
    Slice group
    Slice consumer
    uint64_t limit
    int64_t block_ms           # -1: do not block
    int64_t min_idle_ms        # of the pending entries to claim; -1: none
    bint no_ack
    size_t streams
    const Slice* keys          # the IDs follow them


cdef int _parse_streams(Call* call, size_t at, bint has_group, GroupRead* read) noexcept nogil:
    cdef size_t i, more = call.count - at - 1
    if more % 2:
        return refuse_with(
            call, b"ERR Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' must be specified."
        )
    if not has_group:
        return refuse_with(call, b"ERR Missing GROUP option for XREADGROUP")
    # Routing and ACLs take the keys from behind the first such word.
    for i in range(4, at):
        if is_word(call.args[i], b"STREAMS"):
            return refuse_with(call, b"ERR with a group or consumer named 'streams', GROUP must be the first option")
    read.keys, read.streams = call.args + at + 1, more // 2
    return 1


cdef int _parse_group_read(Keyspace keys, Call* call, GroupRead* read) noexcept nogil:
    """1, or 0 after replying an error."""
    cdef const Slice* args = call.args
    cdef size_t more, at = 1
    cdef int64_t count
    cdef bint has_group = False
    read.limit, read.block_ms, read.min_idle_ms, read.no_ack = UINT64_MAX, -1, -1, False
    while at < call.count:
        more = call.count - at - 1
        if more >= 2 and is_word(args[at], b"GROUP"):
            read.group, read.consumer, has_group = args[at + 1], args[at + 2], True
            at += 3
        elif more and is_word(args[at], b"COUNT"):
            if not integer_argument(call.reply, args[at + 1], &count):
                return 0
            read.limit = <uint64_t>count if count > 0 else UINT64_MAX
            at += 2
        elif more and is_word(args[at], b"BLOCK"):
            if not block_argument(keys, call.reply, args[at + 1], &read.block_ms):
                return 0
            at += 2
        elif more and is_word(args[at], b"CLAIM"):
            if not parse_integer(args[at + 1], &read.min_idle_ms):
                return refuse_with(call, b"ERR min-idle-time is not an integer or out of range")
            if read.min_idle_ms < 0:
                return refuse_with(call, b"ERR min-idle-time must be a positive integer")
            at += 2
        elif is_word(args[at], b"NOACK"):
            read.no_ack = True
            at += 1
        elif more and is_word(args[at], b"STREAMS"):
            return _parse_streams(call, at, has_group, read)
        else:
            break
    return refuse_with(call, b"ERR syntax error")


cdef int _check_key_repeats(Call* call, const GroupRead* read) noexcept nogil:
    cdef size_t i
    if read.streams <= REPEATS_MAX:
        return 1
    if put_bytes(call.scratch, read.keys, read.streams * sizeof(Slice)) < 0:
        return Status.ERR_MEMORY
    cdef Slice* names = <Slice*>call.scratch.data
    qsort(names, read.streams, sizeof(Slice), compare_slices)
    for i in range(REPEATS_MAX, read.streams):
        if slice_equal(names[i], names[i - REPEATS_MAX]):
            return refuse_with(call, b"ERR the same key is named more than 8 times")
    return 1


cdef int _check_read_id(Call* call, Slice text) noexcept nogil:
    cdef StreamId after
    if is_symbol(text, c'$'):
        return refuse_with(
            call,
            b"ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer "
            b"by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty "
            b"result set.",
        )
    if is_symbol(text, c'+'):
        return refuse_with(
            call,
            b"ERR The + ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer "
            b"by specifying a proper ID, or use the > ID to get new messages. The + ID would just return an empty "
            b"result set.",
        )
    return is_symbol(text, c'>') or id_argument(call.reply, text, 0, True, &after)


cdef int _reply_with_history(
    Reply* reply, StreamId entry, Slice body, int64_t idle_ms, int64_t deliveries
) noexcept nogil:
    """An entry as CLAIM shows it: with two more elements."""
    cdef size_t start = reply.out.size
    cdef int status = reply_entry(reply, entry, body)
    if not reply.failed:
        reply.out.data[start + 1] = c'4'
    reply_integer(reply, idle_ms)
    reply_integer(reply, deliveries)
    return status


cdef int _by_delivery_time(const void* left, const void* right) noexcept nogil:
    cdef const PendingEntry* a = <const PendingEntry*>left
    cdef const PendingEntry* b = <const PendingEntry*>right
    if a.delivered_ms != b.delivered_ms:
        return -1 if a.delivered_ms < b.delivered_ms else 1
    return id_less(b.id, a.id) - id_less(a.id, b.id)


cdef int _list_idle(Keyspace keys, Call* call, ConsumerGroup* group, int64_t min_idle_ms, int64_t now) noexcept nogil:
    """Fill `call.scratch` with the idle pending entries, and lower `call.ready_in_ms` to when the next one is idle."""
    cdef PendingWalk walk
    cdef int64_t left_ms
    cdef int status = pending_open(keys, group, &walk, stream_id(0, 0), id_max(), NULL, False)
    call.scratch.size = 0
    while status == Status.OK:
        status = pending_next(keys, group, &walk)
        if status <= 0:
            break
        # Another region's clock may be ahead.
        walk.entry.delivered_ms = max(<int64_t>0, min(walk.entry.delivered_ms, now))
        left_ms = min_idle_ms - (now - walk.entry.delivered_ms)
        if left_ms > 0:
            call.ready_in_ms = min(call.ready_in_ms or left_ms, left_ms)
        status = Status.OK if left_ms > 0 else put_bytes(call.scratch, &walk.entry, sizeof(PendingEntry))
    walk_free(&walk.walk, keys.lsm)
    return status


cdef int64_t _read_idle(Keyspace keys, Call* call, ConsumerGroup* group, const GroupRead* read) noexcept nogil:
    """Claim the entries that have been idle longest, and reply with them. Returns how many, or an error."""
    cdef Slice body
    cdef int64_t now = keys.clock.now_ms()
    cdef int status = _list_idle(keys, call, group, read.min_idle_ms, now)
    cdef PendingEntry* entry = <PendingEntry*>call.scratch.data
    cdef size_t claimed = 0, left = call.scratch.size // sizeof(PendingEntry)
    if left:
        qsort(entry, left, sizeof(PendingEntry), _by_delivery_time)
    while status == Status.OK and left and claimed < read.limit and not call.reply.failed:
        status = pending_body(keys, entry.reference, &body)
        if status > 0:
            claimed += 1
            status = _reply_with_history(call.reply, entry.id, body, now - entry.delivered_ms, entry.deliveries)
            entry.deliveries += entry.deliveries < INT64_MAX
            status = status or pending_stage(keys, group, entry.reference, read.consumer, now, entry.deliveries)
        entry += 1
        left -= 1
    return status if status < 0 else <int64_t>claimed


cdef int64_t _read_new(Keyspace keys, Call* call, ConsumerGroup* group, const GroupRead* read) noexcept nogil:
    """Reply with the entries to claim and the undelivered ones. Returns how many, or an error."""
    cdef Delivery delivery
    cdef int64_t now = keys.clock.now_ms()
    cdef int64_t claimed = _read_idle(keys, call, group, read) if read.min_idle_ms >= 0 else 0
    if claimed < 0:
        return claimed
    cdef int activity = ACTIVITY_SERVED if claimed else ACTIVITY_POLLED if read.block_ms < 0 else ACTIVITY_BLOCKED
    if <uint64_t>claimed == read.limit:
        return save_with_consumer(keys, call, group, read.consumer, activity) or claimed
    cdef int status = delivery_open(keys, group, &delivery, read.limit - claimed)
    while status == Status.OK and not call.reply.failed:
        status = delivery_next(keys, group, &delivery)
        if status <= 0:
            break
        if read.min_idle_ms < 0:
            status = reply_entry(call.reply, delivery.entries.id, delivery.entries.body)
        else:
            status = _reply_with_history(call.reply, delivery.entries.id, delivery.entries.body, 0, 0)
        if not read.no_ack:
            activity = ACTIVITY_SERVED
            status = status or pending_stage(keys, group, delivery.entries.name.data + 1, read.consumer, now, 1)
    delivery_close(keys, group, &delivery)
    status = status or save_with_consumer(keys, call, group, read.consumer, activity)
    return status if status < 0 else claimed + <int64_t>delivery.count


cdef int _redeliver(
    Keyspace keys, Call* call, ConsumerGroup* group, const PendingEntry* entry, Slice consumer
) noexcept nogil:
    cdef Slice body
    cdef int status = pending_body(keys, entry.reference, &body)
    if status == 0:
        reply_array(call.reply, 2)
        reply_stream_id(call.reply, entry.id)
        reply_null_array(call.reply)
    if status <= 0:
        return status
    return reply_entry(call.reply, entry.id, body) or pending_stage(
        keys, group, entry.reference, consumer, keys.clock.now_ms(), entry.deliveries + (entry.deliveries < INT64_MAX)
    )


cdef int64_t _read_history(
    Keyspace keys, Call* call, ConsumerGroup* group, const GroupRead* read, Slice after
) noexcept nogil:
    """Reply with the consumer's pending entries after an ID. Returns how many, or an error."""
    cdef PendingWalk walk
    cdef StreamId previous
    cdef uint64_t count = 0
    cdef int status = Status.OK
    parse_stream_id(after, 0, True, &previous)
    if id_increment(&previous):
        status = pending_open(keys, group, &walk, previous, id_max(), &read.consumer, False)
        while status == Status.OK and not call.reply.failed:
            status = pending_next(keys, group, &walk)
            if status <= 0 or (count >= read.limit and not id_equal(walk.entry.id, previous)):
                break
            previous = walk.entry.id
            count += 1
            status = _redeliver(keys, call, group, &walk.entry, read.consumer)
        walk_free(&walk.walk, keys.lsm)
    status = min(status, 0) or save_with_consumer(keys, call, group, read.consumer, ACTIVITY_POLLED)
    return status if status < 0 else <int64_t>count


cdef int _serve_stream(Keyspace keys, Call* call, ConsumerGroup* group, const GroupRead* read, Slice at) noexcept nogil:
    """Reply with the loaded stream's key and entries. 1, 0 if it has nothing new, or an error."""
    cdef size_t start, mark = call.reply.out.size
    cdef bint new = is_symbol(at, c'>')
    if call.reply.protocol == 2:
        reply_array(call.reply, 2)
    reply_bulk(call.reply, client_key(call, group.key))
    start = call.reply.out.size
    cdef int64_t count = _read_new(keys, call, group, read) if new else _read_history(keys, call, group, read, at)
    if count < 0 or (new and count == 0):
        call.reply.out.size = mark
        return <int>count
    insert_header(call.reply, start, c'*', count)
    return 1


cdef int _read_group(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef GroupRead read
    cdef size_t i, served = 0, mark = call.reply.out.size
    cdef int status = _parse_group_read(keys, call, &read) and _check_key_repeats(call, &read)
    if status <= 0:
        return status
    for i in range(read.streams):
        status = open_group(keys, call, group, read.keys[i], read.group, b" in XREADGROUP with GROUP option")
        if status <= 0 or not _check_read_id(call, read.keys[read.streams + i]):
            return min(status, 0)
    for i in range(read.streams):
        if read.streams > 1:
            # Without a group, the key has expired just now.
            status = min(group_load_stream(keys, group, read.keys[i]), 0) or group_select(keys, group, read.group)
        if status > 0:
            status = _serve_stream(keys, call, group, &read, read.keys[read.streams + i])
        if status < 0 or call.reply.failed:
            return min(status, 0)
        served += status
    if served:
        insert_header(call.reply, mark, c'%' if call.reply.protocol == 3 else c'*', served)
        return 0
    reply_null_array(call.reply)
    if read.block_ms >= 0 and call.retry != NULL:
        call.retry.size = 0
        call.blocks, call.block_ms = True, read.block_ms
    return 0


cdef void run_xreadgroup(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _read_group)


# ---- XACK ----


cdef int stage_acknowledgement(Keyspace keys, ConsumerGroup* group, StreamId entry, int64_t* count) noexcept nogil:
    cdef PendingWalk walk
    cdef int status = pending_open(keys, group, &walk, entry, entry, NULL, False)
    while status == Status.OK:
        status = pending_next(keys, group, &walk)
        if status <= 0:
            break
        status = pending_stage_removal(keys, group, walk.entry.reference, True)
        count[0] += 1
    walk_free(&walk.walk, keys.lsm)
    return status


cdef int _acknowledge(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef size_t repeats
    cdef int64_t i, acknowledged = 0
    cdef int status = min(group_load_stream(keys, group, call.args[1]), 0) or group_select(keys, group, call.args[2])
    cdef int64_t count = distinct_ids(call, 3, call.count, &repeats) if status > 0 else 0
    if count < 0:
        return 0
    status = min(status, 0)
    for i in range(count):
        status = status or stage_acknowledgement(keys, group, (<StreamId*>call.scratch.data)[i], &acknowledged)
    reply_integer(call.reply, acknowledged)
    return status or group_save(keys, group)


cdef void run_xack(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _acknowledge)
