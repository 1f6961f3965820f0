"""XPENDING, XCLAIM, XAUTOCLAIM and XNACK."""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memcpy

from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.replies cimport is_word, reply_error_about
from everwrite.server.commands.resp.resp cimport Reply, reply_array, reply_bulk, reply_integer, reply_null
from everwrite.server.commands.resp.values cimport integer_argument, reply_null_array
from everwrite.server.commands.types.streams.stream_commands cimport (
    distinct_ids, id_argument, insert_header, interval_arguments, move_to_front, parse_stream_id, reply_entry,
    reply_stream_id, start_argument,
)
from everwrite.server.commands.types.streams.stream_groups cimport (
    ACTIVITY_POLLED, ACTIVITY_SERVED, REPEATS_MAX, open_group, refuse_with, run_with_group, save_with_consumer,
)
from everwrite.storage.walk cimport walk_free
from everwrite.types.streams.consumer_groups cimport (
    ConsumerGroup, ConsumerTimes, consumer_load, group_load_stream, group_save, group_select, group_skip_to,
)
from everwrite.types.streams.pending_entries cimport (
    PendingEntry, PendingWalk, pending_body, pending_load, pending_next, pending_open, pending_owners, pending_stage,
    pending_stage_removal,
)
from everwrite.types.streams.stream_format cimport REFERENCE_BYTES, StreamId, id_equal, id_less, id_max, stream_id
from everwrite.types.streams.streams cimport EntryWalk, entries_next, entries_open
from everwrite.util.coding cimport (
    Reader, Slice, buffer_slice, empty_slice, get_slice, get_varint, put_bytes, reader_left, reader_of, slice_of,
)
from everwrite.util.decimals cimport parse_integer, write_decimal
from everwrite.util.status cimport Status

cdef enum:
    AUTOCLAIM_COUNT = 100
    EXAMINED_PER_CLAIM = 10


cdef inline bint _is_released(const PendingEntry* entry) noexcept nogil:
    return entry.consumer.size == 0 and entry.delivered_ms == 0


cdef inline int64_t _idle_ms(const PendingEntry* entry, int64_t now_ms) noexcept nogil:
    return <int64_t>(<uint64_t>now_ms - <uint64_t>entry.delivered_ms)


# ---- XPENDING ----


cdef int _reply_outermost_pending(Keyspace keys, Reply* reply, ConsumerGroup* group, bint last) noexcept nogil:
    cdef PendingWalk walk
    walk.entry.id = stream_id(0, 0)
    cdef int status = pending_open(keys, group, &walk, stream_id(0, 0), id_max(), NULL, last)
    status = status or pending_next(keys, group, &walk)
    walk_free(&walk.walk, keys.lsm)
    reply_stream_id(reply, walk.entry.id)
    return min(status, 0)


cdef int _summarize_pending(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef uint8_t digits[24]
    cdef ConsumerTimes times
    cdef Slice owner
    cdef uint64_t total = 0
    cdef int64_t count = 0
    cdef int status = pending_owners(keys, group, call.scratch, &total)
    cdef Reader owners = reader_of(buffer_slice(call.scratch))
    reply_array(call.reply, 4)
    reply_integer(call.reply, total)
    if status < 0 or total == 0:
        reply_null(call.reply)
        reply_null(call.reply)
        reply_null_array(call.reply)
        return status
    status = _reply_outermost_pending(keys, call.reply, group, False)
    status = status or _reply_outermost_pending(keys, call.reply, group, True)
    cdef size_t start = call.reply.out.size
    while reader_left(&owners) and status >= 0:
        owner = get_slice(&owners)
        total = get_varint(&owners)
        # Released entries have the empty name as their owner.
        status = 1 if owner.size else consumer_load(keys, group, owner, &times)
        if status > 0:
            reply_array(call.reply, 2)
            reply_bulk(call.reply, owner)
            reply_bulk(call.reply, slice_of(digits, write_decimal(digits, total)))
            count += 1
    insert_header(call.reply, start, c'*', count)
    return min(status, 0)


cdef int _list_pending(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef PendingWalk walk
    cdef StreamId low, high
    cdef int64_t idle_ms, wanted = 0, count = 0, min_idle_ms = 0, now_ms = keys.clock.now_ms()
    cdef size_t at = 3, start = call.reply.out.size
    if call.count != 3 and not 6 <= call.count <= 9:
        return refuse_with(call, b"ERR syntax error")
    if call.count > 3:
        if is_word(call.args[3], b"IDLE"):
            if not integer_argument(call.reply, call.args[4], &min_idle_ms):
                return 0
            if call.count < 8:
                return refuse_with(call, b"ERR syntax error")
            at = 5
        if not integer_argument(call.reply, call.args[at + 2], &wanted):
            return 0
        if not interval_arguments(call.reply, call.args[at], call.args[at + 1], &low, &high):
            return 0
    cdef int status = open_group(keys, call, group, call.args[1], call.args[2], b"")
    if status <= 0 or call.count == 3:
        return status if status <= 0 else _summarize_pending(keys, call, group)
    status = pending_open(keys, group, &walk, low, high, &call.args[at + 3] if at + 3 < call.count else NULL, False)
    while status >= 0 and count < wanted and not call.reply.failed:
        status = pending_next(keys, group, &walk)
        if status <= 0:
            break
        idle_ms = -1 if _is_released(&walk.entry) else max(_idle_ms(&walk.entry, now_ms), <int64_t>0)
        if idle_ms >= min_idle_ms if idle_ms >= 0 else walk.consumer == NULL:
            reply_array(call.reply, 4)
            reply_stream_id(call.reply, walk.entry.id)
            reply_bulk(call.reply, walk.entry.consumer)
            reply_integer(call.reply, idle_ms)
            reply_integer(call.reply, walk.entry.deliveries)
            count += 1
    walk_free(&walk.walk, keys.lsm)
    insert_header(call.reply, start, c'*', count)
    return min(status, 0)


cdef void run_xpending(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _list_pending)


# ---- claiming ----


cdef struct Claim:
    Slice consumer
    int64_t min_idle_ms
    int64_t now_ms
    int64_t delivered_ms
    int64_t deliveries         # negative: count this delivery
    bint just_id
    bint force
    StreamId last
    int64_t taken              # so far


cdef Claim _new_claim(Keyspace keys, Call* call) noexcept nogil:
    cdef int64_t now_ms = keys.clock.now_ms()
    return Claim(call.args[3], 0, now_ms, now_ms, -1, False, False, stream_id(0, 0), 0)


cdef inline bint _is_idle(const Claim* claim, const PendingEntry* entry) noexcept nogil:
    return claim.min_idle_ms <= 0 or _is_released(entry) or _idle_ms(entry, claim.now_ms) >= claim.min_idle_ms


cdef int _take_entry(
    Keyspace keys, Reply* reply, ConsumerGroup* group, Claim* claim, const PendingEntry* entry, Slice body
) noexcept nogil:
    """Give a pending entry to the consumer, and reply with it."""
    cdef int64_t deliveries = entry.deliveries + (not claim.just_id and entry.deliveries < INT64_MAX)
    cdef int status = Status.OK
    if claim.just_id:
        reply_stream_id(reply, entry.id)
    else:
        status = reply_entry(reply, entry.id, body)
    claim.taken += 1
    return status or pending_stage(
        keys, group, entry.reference, claim.consumer, claim.delivered_ms,
        deliveries if claim.deliveries < 0 else claim.deliveries,
    )


cdef int _examine(
    Keyspace keys, Reply* reply, ConsumerGroup* group, Claim* claim, const PendingEntry* entry
) noexcept nogil:
    """Claim a pending entry if it is idle, or forget it if it was deleted. 1 in that case, 0, or an error."""
    cdef Slice body
    cdef int status = pending_body(keys, entry.reference, &body)
    if status == 0:
        return pending_stage_removal(keys, group, entry.reference, False) or 1
    if status > 0 and not claim.force and _is_idle(claim, entry):
        return _take_entry(keys, reply, group, claim, entry, body)
    return min(status, 0)


cdef int _force_id(Keyspace keys, Reply* reply, ConsumerGroup* group, Claim* claim, StreamId named) noexcept nogil:
    cdef EntryWalk walk
    cdef PendingEntry entry
    cdef int status = entries_open(keys, &walk, named, named, UINT64_MAX, False)
    while status >= 0:
        status = entries_next(keys, &walk)
        if status <= 0:
            break
        status = pending_load(keys, group, walk.name.data + 1, &entry)
        if status == 0:
            memcpy(entry.reference, walk.name.data + 1, REFERENCE_BYTES)
            entry.id, entry.deliveries = named, 1
        if status == 0 or (status > 0 and _is_idle(claim, &entry)):
            status = _take_entry(keys, reply, group, claim, &entry, walk.body)
    walk_free(&walk.walk, keys.lsm)
    return status


cdef int _claim_id(Keyspace keys, Reply* reply, ConsumerGroup* group, Claim* claim, StreamId named) noexcept nogil:
    cdef PendingWalk walk
    cdef int status = pending_open(keys, group, &walk, named, named, NULL, False)
    while status >= 0:
        status = pending_next(keys, group, &walk)
        if status <= 0:
            break
        status = _examine(keys, reply, group, claim, &walk.entry)
    walk_free(&walk.walk, keys.lsm)
    return status or (_force_id(keys, reply, group, claim, named) if claim.force else Status.OK)


cdef int _parse_claim_value(Call* call, size_t at, Claim* claim) noexcept nogil:
    """An option that has a value: 1, or 0 after replying an error."""
    cdef Slice option = call.args[at]
    cdef bint given = at + 1 < call.count, idle = is_word(option, b"IDLE")
    cdef int64_t number
    if given and is_word(option, b"LASTID"):
        return id_argument(call.reply, call.args[at + 1], 0, True, &claim.last)
    if given and is_word(option, b"RETRYCOUNT"):
        return parse_integer(call.args[at + 1], &claim.deliveries) or refuse_with(
            call, b"ERR Invalid RETRYCOUNT option argument for XCLAIM"
        )
    if not (given and (idle or is_word(option, b"TIME"))):
        reply_error_about(call.reply, b"ERR Unrecognized XCLAIM option '", option, b"'")
        return 0
    if not parse_integer(call.args[at + 1], &number):
        if idle:
            return refuse_with(call, b"ERR Invalid IDLE option argument for XCLAIM")
        return refuse_with(call, b"ERR Invalid TIME option argument for XCLAIM")
    claim.delivered_ms = claim.now_ms
    if 0 <= number <= claim.now_ms:
        claim.delivered_ms = claim.now_ms - number if idle else number
    return 1


cdef int _parse_claim_options(Call* call, size_t at, Claim* claim) noexcept nogil:
    while at < call.count:
        if is_word(call.args[at], b"FORCE"):
            claim.force = True
        elif is_word(call.args[at], b"JUSTID"):
            claim.just_id = True
        elif _parse_claim_value(call, at, claim):
            at += 1
        else:
            return 0
        at += 1
    return 1


cdef int _save_and_reload(Keyspace keys, ConsumerGroup* group) noexcept nogil:
    """1, 0 if the key has expired just now, or an error."""
    return (
        group_save(keys, group)
        or min(group_load_stream(keys, group, group.key), 0)
        or group_select(keys, group, group.name)
    )


cdef int _claim_named(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef Claim claim = _new_claim(keys, call)
    cdef StreamId named
    cdef size_t at, repeats, end = 5, start = call.reply.out.size
    cdef int status = open_group(keys, call, group, call.args[1], call.args[2], b"")
    if status <= 0:
        return status
    if not parse_integer(call.args[4], &claim.min_idle_ms):
        return refuse_with(call, b"ERR Invalid min-idle-time argument for XCLAIM")
    while end < call.count and parse_stream_id(call.args[end], 0, True, &named):
        end += 1
    if distinct_ids(call, 5, end, &repeats) < 0:
        return 0
    if repeats > REPEATS_MAX:
        return refuse_with(call, b"ERR the same ID is named more than 8 times")
    if not _parse_claim_options(call, end, &claim):
        return 0
    if id_less(group.last, claim.last):
        group_skip_to(group, claim.last)
    for at in range(5, end):
        parse_stream_id(call.args[at], 0, True, &named)
        status = _claim_id(keys, call.reply, group, &claim, named) or 1
        # An ID that is named again must find its first claim.
        if status > 0 and repeats > 1:
            status = _save_and_reload(keys, group)
        if status <= 0 or call.reply.failed:
            break
    insert_header(call.reply, start, c'*', claim.taken)
    if status <= 0:
        return status
    return save_with_consumer(keys, call, group, claim.consumer, ACTIVITY_SERVED if claim.taken else ACTIVITY_POLLED)


cdef void run_xclaim(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _claim_named)


cdef int _parse_autoclaim(Call* call, Claim* claim, StreamId* low, int64_t* count) noexcept nogil:
    cdef size_t at = 6
    if not parse_integer(call.args[4], &claim.min_idle_ms):
        return refuse_with(call, b"ERR Invalid min-idle-time argument for XAUTOCLAIM")
    if not start_argument(call.reply, call.args[5], low):
        return 0
    while at < call.count:
        if at + 1 < call.count and is_word(call.args[at], b"COUNT"):
            at += 1
            if not (parse_integer(call.args[at], count) and 0 < count[0] <= INT64_MAX // 16):
                return refuse_with(call, b"ERR COUNT must be > 0")
        elif is_word(call.args[at], b"JUSTID"):
            claim.just_id = True
        else:
            return refuse_with(call, b"ERR syntax error")
        at += 1
    return 1


cdef void _insert_cursor(Reply* reply, size_t at, StreamId cursor) noexcept nogil:
    """Put the header and the first element of XAUTOCLAIM's reply in front of what begins at offset `at`."""
    cdef size_t end = reply.out.size
    reply_array(reply, 3)
    reply_stream_id(reply, cursor)
    move_to_front(reply, at, end)


cdef int _claim_idle(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef Claim claim = _new_claim(keys, call)
    cdef PendingWalk walk
    cdef StreamId previous, cursor = stream_id(0, 0)
    cdef int64_t i, count = AUTOCLAIM_COUNT, examined = 0, deleted = 0
    cdef size_t start = call.reply.out.size
    if not _parse_autoclaim(call, &claim, &previous, &count):
        return 0
    cdef int status = open_group(keys, call, group, call.args[1], call.args[2], b"")
    if status <= 0:
        return status
    status = pending_open(keys, group, &walk, previous, id_max(), NULL, False)
    while status == Status.OK and not call.reply.failed:
        status = pending_next(keys, group, &walk)
        if status <= 0:
            break
        if claim.taken + deleted >= count or examined >= EXAMINED_PER_CLAIM * count:
            if not id_equal(walk.entry.id, previous):
                cursor = walk.entry.id
                break
        previous = walk.entry.id
        examined += 1
        status = _examine(keys, call.reply, group, &claim, &walk.entry)
        if status > 0:
            deleted += 1
            status = put_bytes(call.scratch, &previous, sizeof(StreamId))
    walk_free(&walk.walk, keys.lsm)
    if status < 0:
        return status
    insert_header(call.reply, start, c'*', claim.taken)
    _insert_cursor(call.reply, start, cursor)
    reply_array(call.reply, deleted)
    for i in range(deleted):
        reply_stream_id(call.reply, (<StreamId*>call.scratch.data)[i])
    return save_with_consumer(keys, call, group, claim.consumer, ACTIVITY_SERVED if claim.taken else ACTIVITY_POLLED)


cdef void run_xautoclaim(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _claim_idle)


# ---- XNACK ----


cdef struct Release:
    int64_t deliveries         # the count to set; negative: by `undoes_delivery`
    bint undoes_delivery
    bint force
    size_t first, end          # the positions of the IDs among the arguments
    int64_t released           # so far


cdef int _parse_release(Call* call, Release* release) noexcept nogil:
    cdef size_t at = 4
    cdef int64_t count = 0
    cdef bint fatal = is_word(call.args[3], b"FATAL"), silent = is_word(call.args[3], b"SILENT")
    release[0] = Release(INT64_MAX if fatal else -1, silent, False, 0, 0, 0)
    if not (fatal or silent or is_word(call.args[3], b"FAIL")):
        return refuse_with(call, b"ERR mode must be SILENT, FAIL, or FATAL")
    while at < call.count:
        if is_word(call.args[at], b"FORCE"):
            release.force = True
            at += 1
        elif at + 1 < call.count and is_word(call.args[at], b"RETRYCOUNT"):
            if not integer_argument(call.reply, call.args[at + 1], &release.deliveries):
                return 0
            if release.deliveries < 0:
                return refuse_with(call, b"ERR Invalid RETRYCOUNT value, must be >= 0")
            at += 2
        elif at + 1 == call.count or not is_word(call.args[at], b"IDS"):
            reply_error_about(call.reply, b"ERR Unrecognized XNACK option '", call.args[at], b"'")
            return 0
        elif not parse_integer(call.args[at + 1], &count) or count < 1:
            return refuse_with(call, b"ERR numids must be a positive integer")
        elif <size_t>count > call.count - at - 2:
            return refuse_with(call, b"ERR number of IDs doesn't match numids")
        else:
            release.first = at + 2
            at = release.end = release.first + count
    return release.first != 0 or refuse_with(call, b"ERR syntax error, expected IDS keyword")


cdef int _stage_release(
    Keyspace keys, ConsumerGroup* group, Release* release, const uint8_t* reference, int64_t deliveries
) noexcept nogil:
    deliveries -= release.undoes_delivery and deliveries > 0
    release.released += 1
    return pending_stage(
        keys, group, reference, empty_slice(), 0, deliveries if release.deliveries < 0 else release.deliveries
    )


cdef int _release_id(Keyspace keys, ConsumerGroup* group, Release* release, StreamId named) noexcept nogil:
    cdef PendingWalk walk
    cdef EntryWalk entries
    cdef int64_t before = release.released
    cdef int status = pending_open(keys, group, &walk, named, named, NULL, False)
    while status == Status.OK and (status := pending_next(keys, group, &walk)) > 0:
        status = _stage_release(keys, group, release, walk.entry.reference, walk.entry.deliveries)
    walk_free(&walk.walk, keys.lsm)
    if status < 0 or release.released > before or not release.force:
        return status
    status = entries_open(keys, &entries, named, named, UINT64_MAX, False)
    while status >= 0 and (status := entries_next(keys, &entries)) > 0:
        status = _stage_release(keys, group, release, entries.name.data + 1, 0)
    walk_free(&entries.walk, keys.lsm)
    return status


cdef int _release_named(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    cdef Release release
    cdef StreamId named
    cdef size_t at, repeats
    cdef int status = open_group(keys, call, group, call.args[1], call.args[2], b"")
    if status <= 0:
        return status
    if not _parse_release(call, &release) or distinct_ids(call, release.first, release.end, &repeats) < 0:
        return 0
    for at in range(release.first, release.end):
        parse_stream_id(call.args[at], 0, True, &named)
        status = _release_id(keys, group, &release, named) or 1
        # An ID that is named again must find its first release.
        if status > 0 and repeats > 1:
            status = _save_and_reload(keys, group)
        if status <= 0:
            break
    reply_integer(call.reply, release.released)
    return status if status <= 0 else group_save(keys, group)


cdef void run_xnack(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _release_named)
