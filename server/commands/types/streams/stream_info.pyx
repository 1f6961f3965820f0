"""XINFO."""

from libc.stdint cimport INT64_MAX, INT64_MIN, UINT64_MAX, int64_t, uint64_t
from libc.string cimport strlen

from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.replies cimport is_word
from everwrite.server.commands.resp.resp cimport Reply, reply_array, reply_bulk, reply_integer, reply_map, reply_null
from everwrite.server.commands.resp.values cimport integer_argument
from everwrite.server.commands.types.streams.stream_commands cimport (
    insert_header, reply_entry, reply_entry_range, reply_stream_id,
)
from everwrite.server.commands.types.streams.stream_groups cimport (
    open_named_group, refuse_subcommand, refuse_with, run_with_group,
)
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.streams.consumer_groups cimport (
    ConsumerGroup, ConsumerTimes, consumer_load, group_find_first, group_lag, group_load_stream, group_select,
    records_count, records_open,
)
from everwrite.types.streams.pending_entries cimport PendingWalk, pending_next, pending_open, pending_owners
from everwrite.types.streams.stream_format cimport STREAM_CONSUMER, STREAM_GROUP, StreamId, StreamTag, id_max, stream_id
from everwrite.types.streams.streams cimport TRIM_BLOCK, EntryWalk, entries_next, entries_open
from everwrite.util.coding cimport (
    Reader, Slice, buffer_slice, get_slice, get_varint, reader_left, reader_of, slice_compare, slice_of,
)
from everwrite.util.status cimport Status

cdef enum:
    BRIEF = 0                  # in place of the COUNT of XINFO STREAM FULL: one of the other subcommands
    FULL_COUNT_DEFAULT = 10


cdef inline void _reply_label(Reply* reply, const char* label) noexcept nogil:
    reply_bulk(reply, slice_of(label, strlen(label)))


cdef void _reply_number(Reply* reply, const char* label, int64_t value) noexcept nogil:
    _reply_label(reply, label)
    reply_integer(reply, value)


cdef void _reply_if_known(Reply* reply, const char* label, int64_t value, bint known) noexcept nogil:
    if known:
        _reply_number(reply, label, value)
    else:
        _reply_label(reply, label)
        reply_null(reply)


cdef void _reply_labeled_id(Reply* reply, const char* label, StreamId value) noexcept nogil:
    _reply_label(reply, label)
    reply_stream_id(reply, value)


cdef int _open_inspected(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    return group_load_stream(keys, group, call.args[2]) or refuse_with(call, b"ERR no such key")


cdef int _reply_deliveries(
    Keyspace keys, Reply* reply, ConsumerGroup* group, const Slice* consumer, uint64_t limit
) noexcept nogil:
    cdef PendingWalk walk
    cdef uint64_t count = 0
    _reply_label(reply, b"pending")
    cdef size_t start = reply.out.size
    cdef int status = pending_open(keys, group, &walk, stream_id(0, 0), id_max(), consumer, False)
    while status >= 0 and count < limit and not reply.failed:
        status = pending_next(keys, group, &walk)
        if status <= 0:
            break
        reply_array(reply, 4 if consumer == NULL else 3)
        reply_stream_id(reply, walk.entry.id)
        if consumer == NULL:
            reply_bulk(reply, walk.entry.consumer)
        reply_integer(reply, walk.entry.delivered_ms)
        reply_integer(reply, walk.entry.deliveries)
        count += 1
    walk_free(&walk.walk, keys.lsm)
    insert_header(reply, start, c'*', count)
    return min(status, 0)


# ---- consumers ----


cdef uint64_t _owned_by(Reader* owners, Slice consumer) noexcept nogil:
    """A consumer's count in the result of `pending_owners`. Consumers must be asked for in order."""
    cdef Reader ahead
    cdef uint64_t count
    cdef int order
    while reader_left(owners):
        ahead = owners[0]
        order = slice_compare(get_slice(&ahead), consumer)
        if order > 0:
            break
        count = get_varint(&ahead)
        owners[0] = ahead
        if order == 0:
            return count
    return 0


cdef inline int64_t _elapsed_ms(int64_t since_ms, int64_t now_ms) noexcept nogil:
    return <int64_t>(<uint64_t>now_ms - <uint64_t>since_ms) if since_ms < now_ms else 0


cdef int _reply_consumer(
    Keyspace keys, Reply* reply, ConsumerGroup* group, Slice name, uint64_t owned, uint64_t full
) noexcept nogil:
    cdef ConsumerTimes times
    cdef int64_t now_ms = keys.clock.now_ms()
    cdef int status = min(consumer_load(keys, group, name, &times), 0)
    reply_map(reply, 4 if full == BRIEF else 5)
    _reply_label(reply, b"name")
    reply_bulk(reply, name)
    if full == BRIEF:
        _reply_number(reply, b"pending", owned)
        _reply_number(reply, b"idle", _elapsed_ms(times.seen_ms, now_ms))
        _reply_number(reply, b"inactive", -1 if times.active_ms < 0 else _elapsed_ms(times.active_ms, now_ms))
        return status
    _reply_number(reply, b"seen-time", times.seen_ms)
    _reply_number(reply, b"active-time", times.active_ms)
    _reply_number(reply, b"pel-count", owned)
    return status or _reply_deliveries(keys, reply, group, &name, min(full, owned))


cdef int _inspect_consumers(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef uint64_t total
    cdef int status = _open_inspected(keys, call, group)
    if status > 0:
        status = open_named_group(keys, call, group)
    if status <= 0:
        return status
    status = pending_owners(keys, group, call.scratch, &total)
    return status or _reply_records(keys, call, group, STREAM_CONSUMER, BRIEF)


# ---- groups ----


cdef int _reply_group(Keyspace keys, Call* call, ConsumerGroup* group, uint64_t full) noexcept nogil:
    cdef Reply* reply = call.reply
    cdef uint64_t pending = 0, consumers = 0
    cdef int64_t lag = 0
    cdef int status = pending_owners(keys, group, call.scratch, &pending) or group_lag(keys, group, &lag)
    reply_map(reply, 6 if full == BRIEF else 7)
    _reply_label(reply, b"name")
    reply_bulk(reply, group.name)
    if full == BRIEF:
        status = status or records_count(keys, group, STREAM_CONSUMER, UINT64_MAX, &consumers)
        _reply_number(reply, b"consumers", consumers)
        _reply_number(reply, b"pending", pending)
    _reply_labeled_id(reply, b"last-delivered-id", group.last)
    _reply_if_known(reply, b"entries-read", group.entries_read, group.entries_read >= 0)
    _reply_if_known(reply, b"lag", lag, lag != INT64_MIN)
    if full == BRIEF:
        return status
    _reply_number(reply, b"pel-count", pending)
    status = status or _reply_deliveries(keys, reply, group, NULL, full)
    _reply_label(reply, b"consumers")
    return status or _reply_records(keys, call, group, STREAM_CONSUMER, full)


cdef int _reply_records(Keyspace keys, Call* call, ConsumerGroup* group, StreamTag tag, uint64_t full) noexcept nogil:
    """The stream's groups, or a group's consumers. For these, `call.scratch` has the result of `pending_owners`."""
    cdef Reader owners = reader_of(buffer_slice(call.scratch))
    cdef Walk walk
    cdef Slice name
    cdef int64_t count = 0
    cdef size_t start = call.reply.out.size
    cdef int status = records_open(keys, group, tag, &walk)
    while status == Status.OK and not call.reply.failed:
        status = walk_next(&walk, keys.lsm, &name)
        if status <= 0:
            break
        if tag == STREAM_GROUP:
            status = min(group_select(keys, group, name), 0) or _reply_group(keys, call, group, full)
        else:
            status = _reply_consumer(keys, call.reply, group, name, _owned_by(&owners, name), full)
        count += 1
    walk_free(&walk, keys.lsm)
    insert_header(call.reply, start, c'*', count)
    return status


cdef int _inspect_groups(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef int status = _open_inspected(keys, call, group)
    return _reply_records(keys, call, group, STREAM_GROUP, BRIEF) if status > 0 else status


# ---- the stream ----


cdef int _reply_outermost_entry(Keyspace keys, Reply* reply, const char* label, bint last) noexcept nogil:
    cdef EntryWalk walk
    cdef int status = entries_open(keys, &walk, stream_id(0, 0), id_max(), 1, last) or entries_next(keys, &walk)
    _reply_label(reply, label)
    if status > 0:
        status = reply_entry(reply, walk.id, walk.body)
    else:
        reply_null(reply)
    walk_free(&walk.walk, keys.lsm)
    return status


cdef bint _parse_full(Call* call, uint64_t* full) noexcept nogil:
    cdef int64_t count = -1
    cdef bint counted = call.count == 6 and is_word(call.args[4], b"COUNT")
    full[0] = BRIEF
    if call.count == 3:
        return True
    if not (is_word(call.args[3], b"FULL") and (call.count == 4 or counted)):
        return refuse_subcommand(call, b"XINFO")
    if counted and not integer_argument(call.reply, call.args[5], &count):
        return False
    full[0] = FULL_COUNT_DEFAULT if count < 0 else count if count else INT64_MAX
    return True


cdef int _inspect_stream(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef Reply* reply = call.reply
    cdef uint64_t full, groups = 0
    cdef int status = _open_inspected(keys, call, group)
    if status <= 0 or not _parse_full(call, &full):
        return min(status, 0)
    cdef uint64_t blocks = (group.summary.length + TRIM_BLOCK - 1) // TRIM_BLOCK
    status = group_find_first(keys, group)
    reply_map(reply, 10 if full == BRIEF else 9)
    _reply_number(reply, b"length", group.summary.length)
    _reply_number(reply, b"radix-tree-keys", blocks)
    _reply_number(reply, b"radix-tree-nodes", blocks + 1)
    _reply_labeled_id(reply, b"last-generated-id", group.summary.last)
    _reply_labeled_id(reply, b"max-deleted-entry-id", group.summary.max_deleted)
    _reply_number(reply, b"entries-added", group.summary.added)
    _reply_labeled_id(reply, b"recorded-first-entry-id", group.first)
    if full == BRIEF:
        status = status or records_count(keys, group, STREAM_GROUP, UINT64_MAX, &groups)
        _reply_number(reply, b"groups", groups)
        return (
            status
            or _reply_outermost_entry(keys, reply, b"first-entry", False)
            or _reply_outermost_entry(keys, reply, b"last-entry", True)
        )
    _reply_label(reply, b"entries")
    status = status or <int>min(reply_entry_range(keys, reply, stream_id(0, 0), id_max(), full, False), <int64_t>0)
    _reply_label(reply, b"groups")
    return status or _reply_records(keys, call, group, STREAM_GROUP, full)


cdef void run_xinfo_stream(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _inspect_stream)


cdef void run_xinfo_groups(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _inspect_groups)


cdef void run_xinfo_consumers(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _inspect_consumers)
