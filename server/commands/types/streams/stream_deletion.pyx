"""Deletion with regard to consumer groups; see stream_deletion.pxd."""

from libc.stdint cimport UINT64_MAX, int64_t, uint64_t

from everwrite.keys.atomic cimport atomic_begin, atomic_finish
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.replies cimport is_word
from everwrite.server.commands.resp.resp cimport reply_array, reply_integer
from everwrite.server.commands.types.streams.stream_commands cimport id_argument, parse_stream_id
from everwrite.server.commands.types.streams.stream_delivery cimport stage_acknowledgement
from everwrite.server.commands.types.streams.stream_groups cimport refuse_with, run_with_group
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.streams.consumer_groups cimport (
    ConsumerGroup, group_free, group_init, group_load_stream, group_save, group_select, records_open,
)
from everwrite.types.streams.pending_entries cimport PendingWalk, pending_next, pending_open
from everwrite.types.streams.stream_format cimport (
    STREAM_GROUP, StreamId, id_equal, id_higher, id_increment, id_less, id_max, stream_id,
)
from everwrite.types.streams.streams cimport (
    TRIM_BLOCK, EntryWalk, Trim, TrimRule, entries_next, entries_open, op_stream_delete, op_stream_trim,
)
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Buffer, Reader, Slice, buffer_slice, get_slice, put_slice, reader_left, reader_of
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status


cdef enum:
    # The reply for each ID, except that ENTRY_MISSING is sent as -1.
    ENTRY_MISSING = 0
    ENTRY_DELETED = 1
    ENTRY_REFERENCED = 2


cdef struct Deletion:
    int references
    size_t first                # the position of the IDs among the arguments
    int64_t count
    bint deleted                # an entry so far


cdef int references_option(Slice word) noexcept nogil:
    if is_word(word, b"KEEPREF"):
        return REFERENCES_KEPT
    if is_word(word, b"DELREF"):
        return REFERENCES_DROPPED
    return REFERENCES_PREVENT if is_word(word, b"ACKED") else REFERENCES_UNSET


cdef bint _parse_deletion(Call* call, size_t at, Deletion* deletion) noexcept nogil:
    """Read the options from args[at] on. False: the error was replied."""
    deletion.references, deletion.first, deletion.deleted = REFERENCES_UNSET, 0, False
    while at < call.count:
        if deletion.references == REFERENCES_UNSET and references_option(call.args[at]):
            deletion.references = references_option(call.args[at])
            at += 1
        elif not is_word(call.args[at], b"IDS") or at + 1 == call.count:
            return refuse_with(call, b"ERR syntax error")
        elif not parse_integer(call.args[at + 1], &deletion.count) or deletion.count < 1:
            return refuse_with(call, b"ERR Number of IDs must be a positive integer")
        elif <size_t>deletion.count > call.count - at - 2:
            return refuse_with(call, b"ERR The `numids` parameter must match the number of arguments")
        else:
            deletion.first = at + 2
            at += 2 + deletion.count
    return deletion.first != 0 or refuse_with(call, b"ERR IDS option is required")


cdef int _list_groups(Keyspace keys, ConsumerGroup* group, Buffer* names) noexcept nogil:
    cdef Walk walk
    cdef Slice name
    cdef int status = records_open(keys, group, STREAM_GROUP, &walk)
    while status == Status.OK:
        status = walk_next(&walk, keys.lsm, &name)
        if status <= 0:
            break
        status = Status.ERR_MEMORY if put_slice(names, name) else Status.OK
    walk_free(&walk, keys.lsm)
    return status


cdef int _is_undelivered(Keyspace keys, ConsumerGroup* group, StreamId entry) noexcept nogil:
    """Whether an entry is ahead of its writer's cursor, as one is that has arrived late from another region."""
    cdef EntryWalk walk
    cdef const StreamId* cursors = <const StreamId*>group.cursors.data
    cdef bint ahead = False
    cdef size_t i
    cdef int status = entries_open(keys, &walk, entry, entry, 1, False) or 1
    while status > 0 and not ahead:
        status = entries_next(keys, &walk)
        for i in range(group.summary.writer_count if status > 0 else 0):
            if group.summary.writers[i].id == walk.writer:
                ahead = id_less(id_higher(cursors[i], group.floor), entry)
    walk_free(&walk.walk, keys.lsm)
    return min(status, 0) or ahead


cdef int _is_referenced(Keyspace keys, ConsumerGroup* group, StreamId entry) noexcept nogil:
    """Whether the selected group has yet to deliver or to acknowledge an ID: 1, 0 or an error."""
    cdef PendingWalk walk
    if id_less(group.last, entry):
        return 1
    cdef int status = pending_open(keys, group, &walk, entry, entry, NULL, False) or pending_next(keys, group, &walk)
    walk_free(&walk.walk, keys.lsm)
    return status or _is_undelivered(keys, group, entry)


cdef int _acknowledge_in(Keyspace keys, Call* call, ConsumerGroup* group, Slice name, StreamId entry) noexcept nogil:
    """Acknowledge an ID in the named group: 1, 0 if it was not pending, or an error."""
    cdef int64_t count = 0
    cdef int status = min(group_load_stream(keys, group, call.args[1]), 0) or group_select(keys, group, name)
    if status > 0:
        status = stage_acknowledgement(keys, group, entry, &count) or group_save(keys, group)
    return status or count > 0


cdef int _delete_id(Keyspace keys, Call* call, ConsumerGroup* group, Deletion* deletion, StreamId entry) noexcept nogil:
    """An ENTRY_ value, or an error. `call.scratch` has the names of the groups that matter."""
    cdef Reader names = reader_of(buffer_slice(call.scratch))
    cdef int64_t removed = 0
    cdef int status = min(group_load_stream(keys, group, call.args[1]), 0) if call.scratch.size else Status.OK
    while status == Status.OK and reader_left(&names):
        if deletion.references == REFERENCES_DROPPED:
            status = min(_acknowledge_in(keys, call, group, get_slice(&names), entry), 0)
        else:
            status = group_select(keys, group, get_slice(&names))
            status = _is_referenced(keys, group, entry) if status > 0 else status
    if status > 0:
        return ENTRY_REFERENCED
    status = status or op_stream_delete(keys, call.args[1], &entry, 1, &removed)
    deletion.deleted |= removed > 0
    return min(status, 0) or (ENTRY_DELETED if removed else ENTRY_MISSING)


cdef void _announce_deletion(Call* call) noexcept with gil:
    (<object>call.host).pubsub.notify("t", "xdel", slice_bytes(call.args[1]))


cdef int _delete_ids(Keyspace keys, Call* call, ConsumerGroup* group, bint acknowledges) noexcept nogil:
    cdef Deletion deletion
    cdef StreamId entry
    cdef int64_t i
    cdef int status = group_load_stream(keys, group, call.args[1])
    if status < 0 or not _parse_deletion(call, 3 if acknowledges else 2, &deletion):
        return min(status, 0)
    if status and acknowledges:
        status = group_select(keys, group, call.args[2])
    cdef bint found = status > 0
    for i in range(deletion.count if found else 0):
        if not id_argument(call.reply, call.args[deletion.first + i], 0, True, &entry):
            return 0
    if found and deletion.references > REFERENCES_KEPT:
        status = _list_groups(keys, group, call.scratch)
    reply_array(call.reply, deletion.count)
    for i in range(deletion.count):
        if status < 0:
            return status
        status = ENTRY_MISSING
        if found and parse_stream_id(call.args[deletion.first + i], 0, True, &entry):
            status = _acknowledge_in(keys, call, group, call.args[2], entry) if acknowledges else 1
        if status > 0:
            # For XACKDEL, an entry that was pending counts as deleted even if it was gone already.
            status = _delete_id(keys, call, group, &deletion, entry) or acknowledges
        reply_integer(call.reply, status or -1)
    if status >= 0 and deletion.deleted and call.observe != NULL and call.host != NULL:
        _announce_deletion(call)
    return min(status, 0)


cdef int _delete_named(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    return _delete_ids(keys, call, group, False)


cdef int _delete_acknowledged(Keyspace keys, Call* call, ConsumerGroup* group) noexcept nogil:
    return _delete_ids(keys, call, group, True)


cdef void run_xdelex(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _delete_named)


cdef void run_xackdel(Store store, Call* call) noexcept nogil:
    run_with_group(store, call, _delete_acknowledged)


# ---- trimming ----


cdef struct TrimBatch:
    StreamId ids[TRIM_BLOCK]    # distinct and ascending
    size_t count
    StreamId start              # of the next batch
    bint is_last
    StreamId first_kept         # the lowest ID that has been passed over


cdef int _next_trim_batch(Keyspace keys, const Trim* trim, TrimBatch* batch, size_t size) noexcept nogil:
    cdef EntryWalk walk
    cdef int status = entries_open(keys, &walk, batch.start, id_max(), UINT64_MAX, False)
    batch.count = 0
    while status >= 0 and batch.count < size and not batch.is_last:
        status = entries_next(keys, &walk)
        if status <= 0 or (trim.rule == TrimRule.TRIM_MIN_ID and not id_less(walk.id, trim.min_id)):
            batch.is_last = True
        elif batch.count == 0 or not id_equal(walk.id, batch.ids[batch.count - 1]):
            batch.ids[batch.count] = batch.start = walk.id
            batch.count += 1
            batch.is_last = not id_increment(&batch.start)
    walk_free(&walk.walk, keys.lsm)
    return min(status, 0)


cdef int _spare_referenced(Keyspace keys, ConsumerGroup* group, TrimBatch* batch) noexcept nogil:
    """Take the IDs that the selected group refers to out of the batch."""
    cdef size_t i, left = 0
    cdef int referenced
    batch.is_last |= id_less(group.last, batch.start)
    for i in range(batch.count):
        referenced = _is_referenced(keys, group, batch.ids[i])
        if referenced < 0:
            return referenced
        if not referenced:
            batch.ids[left] = batch.ids[i]
            left += 1
        elif id_less(batch.ids[i], batch.first_kept):
            batch.first_kept = batch.ids[i]
    batch.count = left
    return Status.OK


cdef int _drop_references(Keyspace keys, ConsumerGroup* group, const TrimBatch* batch) noexcept nogil:
    cdef int64_t count = 0
    cdef int status = Status.OK
    cdef size_t i
    for i in range(batch.count):
        status = status or stage_acknowledgement(keys, group, batch.ids[i], &count)
    return status or group_save(keys, group) or min(group_load_stream(keys, group, group.key), 0)


cdef int _remove_trim_batch(Keyspace keys, Slice key, TrimBatch* batch, int64_t* removed) noexcept nogil:
    """Only entries behind a kept one are deleted as by XDEL, since that makes the groups' lag unknown."""
    cdef Trim front = Trim(TrimRule.TRIM_MIN_ID, False, 0, stream_id(0, 0), 0)
    cdef int64_t trimmed = 0, deleted = 0
    cdef int status = Status.OK
    cdef size_t at = 0
    while at < batch.count and id_less(batch.ids[at], batch.first_kept):
        at += 1
    if at:
        front.min_id = batch.ids[at - 1]
        id_increment(&front.min_id)
        status = op_stream_trim(keys, key, &front, &trimmed)
    if at < batch.count:
        status = status or op_stream_delete(keys, key, &batch.ids[at], batch.count - at, &deleted)
    removed[0] += trimmed + deleted
    return status


cdef int _trim_in_batches(
    Keyspace keys, Call* call, ConsumerGroup* group, const Trim* trim, int references, int64_t* removed
) noexcept nogil:
    cdef TrimBatch batch
    cdef Reader names
    cdef uint64_t left, size
    cdef int status = group_load_stream(keys, group, call.args[1])
    cdef uint64_t wanted = group.summary.length if status > 0 else 0
    if trim.rule == TrimRule.TRIM_MAX_LENGTH:
        wanted -= min(wanted, trim.max_length)
    wanted = min(wanted, trim.limit or UINT64_MAX)
    batch.start, batch.is_last, batch.first_kept = stream_id(0, 0), False, id_max()
    call.scratch.size = 0
    status = _list_groups(keys, group, call.scratch) if wanted else min(status, 0)
    while status == Status.OK and <uint64_t>removed[0] < wanted and not batch.is_last:
        left = wanted - removed[0]
        size = left if left < TRIM_BLOCK and id_equal(batch.first_kept, id_max()) else <uint64_t>TRIM_BLOCK
        status = group_load_stream(keys, group, call.args[1])
        if status <= 0:
            break
        status = _next_trim_batch(keys, trim, &batch, size)
        names = reader_of(buffer_slice(call.scratch))
        while status == Status.OK and reader_left(&names):
            status = group_select(keys, group, get_slice(&names))
            if status > 0 and references == REFERENCES_PREVENT:
                status = _spare_referenced(keys, group, &batch)
            elif status > 0:
                status = _drop_references(keys, group, &batch)
        batch.count = min(batch.count, left)
        status = status or _remove_trim_batch(keys, call.args[1], &batch, removed)
    return status


cdef int trim_referenced(Keyspace keys, Call* call, const Trim* trim, int references, int64_t* removed) noexcept nogil:
    cdef ConsumerGroup group
    # XTRIM's row is not atomic, which would limit the size of a plain trim.
    cdef bint alone = not keys.atomic
    cdef uint64_t before = keys.last_timestamp()
    cdef int status = atomic_begin(keys) if alone else Status.OK
    removed[0] = 0
    if status < 0:
        return status
    group_init(&group)
    status = _trim_in_batches(keys, call, &group, trim, references, removed)
    group_free(&group)
    call.aborted = status < 0 and keys.last_timestamp() != before
    return atomic_finish(keys, status) if alone else status
