"""XGROUP, and what the commands on consumer groups share."""

from libc.stdint cimport int64_t, uint64_t
from libc.string cimport strlen

from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call, client_key
from everwrite.server.commands.resp.replies cimport is_word, reply_sent, reply_status
from everwrite.server.commands.resp.resp cimport Reply, reply_error, reply_integer, reply_ok, reply_raw
from everwrite.server.commands.resp.values cimport integer_argument
from everwrite.server.commands.types.streams.stream_commands cimport id_argument, is_symbol
from everwrite.storage.walk cimport walk_free
from everwrite.types.streams.consumer_groups cimport (
    COUNT_UNKNOWN, ConsumerGroup, ConsumerTimes, consumer_load, group_changed, group_destroy, group_free, group_init,
    group_load_stream, group_save, group_select, group_start_at, record_stage, record_stage_removal,
)
from everwrite.types.streams.pending_entries cimport PendingWalk, pending_next, pending_open, pending_stage_removal
from everwrite.types.streams.stream_format cimport STREAM_CONSUMER, StreamId, id_max, stream_id
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Slice, empty_slice, slice_of
from everwrite.util.status cimport Status

cdef enum:
    # A poll that finds nothing refreshes the consumer's seen time only this often. Each refresh is a replicated write.
    SEEN_INTERVAL_MS = 50
    SEEN_INTERVAL_SLOW_MS = 5000
    QUOTED_BYTES_MAX = 128


cdef void run_with_group(Store store, Call* call, GroupHandler handler) noexcept nogil:
    cdef ConsumerGroup group
    cdef size_t mark = call.reply.out.size
    cdef uint64_t before = store.keyspace.last_timestamp()
    group_init(&group)
    cdef int status = handler(store.keyspace, call, &group)
    group_free(&group)
    if status < 0:
        call.aborted = store.keyspace.last_timestamp() != before
        call.reply.out.size = mark
        reply_status(call.reply, status)


cdef int refuse_with(Call* call, const char* error) noexcept nogil:
    reply_error(call.reply, error)
    return 0


cdef int _refuse_quoting(
    Reply* reply, const char* before, Slice first, const char* between, Slice second, const char* after,
    const char* context,
) noexcept nogil:
    reply_raw(reply, before, strlen(before))
    reply_sent(reply, first, QUOTED_BYTES_MAX)
    reply_raw(reply, between, strlen(between))
    reply_sent(reply, second, QUOTED_BYTES_MAX)
    reply_raw(reply, after, strlen(after))
    reply_raw(reply, context, strlen(context))
    reply_raw(reply, b"\r\n", 2)
    return 0


cdef int refuse_subcommand(Call* call, const char* container) noexcept nogil:
    return _refuse_quoting(
        call.reply, b"-ERR unknown subcommand or wrong number of arguments for '", call.args[1], b"'. Try ",
        slice_of(container, strlen(container)), b" HELP.", b"",
    )


cdef int open_group(
    Keyspace keys, Call* call, ConsumerGroup* group, Slice key, Slice name, const char* context
) noexcept nogil:
    return min(group_load_stream(keys, group, key), 0) or group_select(keys, group, name) or _refuse_quoting(
        call.reply, b"-NOGROUP No such key '", client_key(call, key), b"' or consumer group '", name, b"'", context
    )


cdef int open_named_group(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    return group_select(keys, group, call.args[3]) or _refuse_quoting(
        call.reply, b"-NOGROUP No such consumer group '", call.args[3], b"' for key name '",
        client_key(call, call.args[2]), b"'", b"",
    )


cdef void _announce_consumer(Call* call, Slice key) noexcept with gil:
    (<object>call.host).pubsub.notify("t", "xgroup-createconsumer", slice_bytes(key))


cdef int save_with_consumer(Keyspace keys, Call* call, ConsumerGroup* group, Slice name, int activity) noexcept nogil:
    cdef ConsumerTimes times
    cdef int64_t now = keys.clock.now_ms()
    cdef bint rarely = activity == Activity.ACTIVITY_BLOCKED or keys.stream_id_tag != 0
    cdef int64_t interval = SEEN_INTERVAL_SLOW_MS if rarely else SEEN_INTERVAL_MS
    cdef int known = consumer_load(keys, group, name, &times)
    cdef int status = min(known, 0)
    if activity == Activity.ACTIVITY_SERVED:
        times.active_ms = now
    elif known > 0 and not group_changed(group) and times.seen_ms > now - interval:
        return Status.OK
    status = status or record_stage(group, STREAM_CONSUMER, name, now, times.active_ms, empty_slice())
    status = status or group_save(keys, group)
    if status == Status.OK and not known and call.host != NULL:
        _announce_consumer(call, group.key)
    return status


# ---- XGROUP ----


cdef struct GroupOptions:
    bint make_stream
    int64_t entries_read


cdef int _parse_group_options(Call* call, bint creating, GroupOptions* options) noexcept nogil:
    cdef size_t at = 5
    options.make_stream, options.entries_read = False, COUNT_UNKNOWN
    while at < call.count:
        if creating and is_word(call.args[at], b"MKSTREAM"):
            options.make_stream = True
            at += 1
        elif at + 1 < call.count and is_word(call.args[at], b"ENTRIESREAD"):
            if not integer_argument(call.reply, call.args[at + 1], &options.entries_read):
                return 0
            if options.entries_read < -1:
                return refuse_with(call, b"ERR value for ENTRIESREAD must be positive or -1")
            at += 2
        else:
            return refuse_subcommand(call, b"XGROUP")
    return 1


cdef int _open_group_stream(Keyspace keys, Call* call, ConsumerGroup* group, bint make_stream) noexcept nogil:
    return group_load_stream(keys, group, call.args[2]) or make_stream or refuse_with(
        call,
        b"ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM "
        b"option to create an empty stream automatically.",
    )


cdef int _open_existing_group(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef int status = _open_group_stream(keys, call, group, False)
    return open_named_group(keys, call, group) if status > 0 else status


cdef bint _position_argument(Call* call, const ConsumerGroup* group, bint strict, StreamId* start) noexcept nogil:
    start[0] = group.summary.last
    return is_symbol(call.args[4], c'$') or id_argument(call.reply, call.args[4], 0, strict, start)


cdef int _create_group(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef GroupOptions options
    cdef StreamId start
    if not _parse_group_options(call, True, &options):
        return 0
    cdef int status = _open_group_stream(keys, call, group, options.make_stream)
    if status <= 0:
        return status
    if call.count > 8:
        return refuse_subcommand(call, b"XGROUP")
    if not _position_argument(call, group, True, &start):
        return 0
    status = group_select(keys, group, call.args[3])
    if status != 0:
        return status if status < 0 else refuse_with(call, b"BUSYGROUP Consumer Group name already exists")
    group_start_at(group, start, options.entries_read)
    reply_ok(call.reply)
    return group_save(keys, group)


cdef int _move_group(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef GroupOptions options
    cdef StreamId start
    cdef int status = _parse_group_options(call, False, &options) and _open_existing_group(keys, call, group)
    if status <= 0:
        return status
    if call.count > 7:
        return refuse_subcommand(call, b"XGROUP")
    if not _position_argument(call, group, False, &start):
        return 0
    group.epoch += 1
    group_start_at(group, start, options.entries_read)
    reply_ok(call.reply)
    return group_save(keys, group)


cdef int _destroy_group(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef int status = _open_group_stream(keys, call, group, False)
    if status <= 0:
        return status
    status = group_select(keys, group, call.args[3])
    reply_integer(call.reply, status)
    return (group_destroy(keys, group) or group_save(keys, group)) if status > 0 else status


cdef int _create_consumer(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef ConsumerTimes times
    cdef int status = _open_existing_group(keys, call, group)
    if status <= 0:
        return status
    status = consumer_load(keys, group, call.args[4], &times)
    reply_integer(call.reply, status == 0)
    if status != 0:
        return min(status, 0)
    return (
        record_stage(group, STREAM_CONSUMER, call.args[4], keys.clock.now_ms(), -1, empty_slice())
        or group_save(keys, group)
    )


cdef int _delete_consumer(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef PendingWalk walk
    cdef ConsumerTimes times
    cdef int64_t dropped = 0
    cdef int status = _open_existing_group(keys, call, group)
    if status <= 0:
        return status
    status = pending_open(keys, group, &walk, stream_id(0, 0), id_max(), &call.args[4], False)
    while status == Status.OK:
        status = pending_next(keys, group, &walk)
        if status <= 0:
            break
        status = pending_stage_removal(keys, group, walk.entry.reference, False)
        dropped += 1
    walk_free(&walk.walk, keys.lsm)
    status = status or consumer_load(keys, group, call.args[4], &times)
    if status > 0:
        status = record_stage_removal(group, STREAM_CONSUMER, call.args[4])
    reply_integer(call.reply, dropped)
    return status or group_save(keys, group)


cdef void run_xgroup_create(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _create_group)


cdef void run_xgroup_setid(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _move_group)


cdef void run_xgroup_destroy(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _destroy_group)


cdef void run_xgroup_createconsumer(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _create_consumer)


cdef void run_xgroup_delconsumer(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _delete_consumer)
