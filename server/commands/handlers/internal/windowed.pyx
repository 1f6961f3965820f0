"""Commands that may only write with a timestamp of a certain window: the store's part of SERIAL (reservations.py)."""

from libc.stdint cimport uint64_t
from libc.stdlib cimport free
from libc.string cimport memset

from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.state cimport SPACE_USER, head_ttl_dot
from everwrite.keys.atomic cimport atomic_begin, atomic_end, atomic_rollback
from everwrite.keys.deltas cimport put_tombstone
from everwrite.types.strings.strings cimport op_get, set_register
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport (
    KEY_BYTES_MAX, Call, Command, command_of, reply_unknown, run_command,
)
from everwrite.server.commands.resp.replies cimport forget_damage, reply_status, reported_damage
from everwrite.server.commands.resp.resp cimport REPLY_BYTES_MAX, Reply
from everwrite.util.arguments cimport bytes_slice, bytes_slices
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_bytes
from everwrite.util.status cimport Status


cdef inline void _raise_to(Dot* newest, uint64_t timestamp, uint64_t origin) noexcept nogil:
    cdef Dot dot
    dot.timestamp = timestamp
    dot.origin = origin
    if dot_compare(dot, newest[0]) > 0:
        newest[0] = dot


cdef tuple _newest_dot(Store store, bytes key, bint register_only):
    cdef Dot newest
    cdef size_t i
    cdef int status
    cdef Slice name = bytes_slice(key)
    newest.timestamp = newest.origin = 0
    with nogil:
        store.lock()
        status = store.errors.failed if store.errors.failed else store.keyspace.load(SPACE_USER, name)
        if status > 0 and store.keyspace.head.has_register:
            newest = store.keyspace.head.dot
        if status > 0 and not register_only:
            _raise_to(&newest, head_ttl_dot(&store.keyspace.head).timestamp, head_ttl_dot(&store.keyspace.head).origin)
            for i in range(store.keyspace.head.size):
                _raise_to(&newest, store.keyspace.head.rows[i].counter, store.keyspace.head.rows[i].origin)
                _raise_to(&newest, store.keyspace.head.rows[i].floor, store.keyspace.head.rows[i].origin)
            for i in range(<size_t>store.keyspace.head.collection_count):
                _raise_to(
                    &newest, store.keyspace.head.collections[i].newest.timestamp,
                    store.keyspace.head.collections[i].newest.origin
                )
        store.unlock()
    store._check(status)
    return newest.timestamp, newest.origin


def newest_write(Store store not None, bytes key not None):
    """(timestamp, origin) of the newest write that the store has anything of in a key's state; zeros: of none.

    What only its causal context tells of doesn't count.
    """
    return _newest_dot(store, key, False)


def newest_register(Store store not None, bytes key not None):
    """(timestamp, origin) of the newest value or delete of a string that a key's state has; zeros: of none.

    No later one ever shows less. Siblings don't count.
    """
    return _newest_dot(store, key, True)


cdef int _write_again(Store store, Slice key, Buffer* scratch) noexcept nogil:
    """Write what a key shows, so that it is newer than all that was written before. A Status.

    It writes a register under any policy: an older write of unknown outcome must not arrive as a sibling.
    """
    cdef Slice value
    cdef int status = op_get(store.keyspace, key, &value)
    if status == Status.ERR_WRONG_TYPE:
        return Status.OK
    if status < 0:
        return status
    if status == 0:
        status = store.keyspace.begin(key)
        if status >= 0:
            status = put_tombstone(store.keyspace)
    else:
        scratch.size = 0
        if put_bytes(scratch, value.data, value.size) != 0:
            return Status.ERR_MEMORY
        status = set_register(store.keyspace, key, buffer_slice(scratch))
    return status if status < 0 else Status.OK


cdef bint _is_whole(Store store, Slice key) noexcept nogil:
    """Whether the newest write of this store has written all that the key shows, value and deadline."""
    return store.keyspace.load(SPACE_USER, key) > 0 and store.keyspace.head.has_register and (
        store.keyspace.head.dot.timestamp == store.keyspace.last_timestamp()
        and store.keyspace.head.dot.origin == store.keyspace.own_origin
    )


cdef bint _exists(Store store, Slice key) noexcept nogil:
    return key.size <= KEY_BYTES_MAX and not store.errors.failed and store.keyspace.begin(key) > 0


def run_windowed(Store store not None, list words not None, int protocol, uint64_t end=0, *, bint again=False,
                 list existence=None):
    """Run a command of Redis about one key; what it writes has a timestamp before `end`.

    What it writes comes to one whole write, of value and deadline: so what is newer leaves nothing of it. Returns
    (reply, whether it has written), or None when it would have written too late: nothing was done then. With `again`
    what the key shows is written even if the command writes nothing. Durable on return, as any write. Raises what a
    write raises that can't be made durable, and the `StorageError` of a damaged table.

    After a write, `existence` holds whether the key existed before it, and whether it does now.
    """
    cdef Call call
    cdef Reply reply
    cdef Buffer output, scratch
    cdef const Command* command
    cdef Slice* args = bytes_slices(words)
    cdef uint64_t before
    cdef bint wrote = False, late = False, existed = False, exists = False
    cdef int status = Status.OK
    buffer_init(&output)
    buffer_init(&scratch)
    reply.out = &output
    reply.protocol = protocol
    reply.failed = 0
    reply.limit = REPLY_BYTES_MAX
    memset(&call, 0, sizeof(Call))
    call.args = args
    call.count = len(words)
    call.reply = &reply
    call.scratch = &scratch
    try:
        with nogil:
            forget_damage()
            store.lock()
            before = store.keyspace.last_timestamp()
            command = command_of(args, call.count)
            if command == NULL:
                reply_unknown(&call)
            elif end == 0:
                run_command(store, command, &call)
            else:
                existed = _exists(store, args[1])
                status = atomic_begin(store.keyspace)
                if status == Status.OK:
                    store.keyspace.is_serial = True
                    run_command(store, command, &call)
                    wrote = store.keyspace.last_timestamp() != before
                    if (again and not wrote) or (wrote and not _is_whole(store, args[1])):
                        status = _write_again(store, args[1], &scratch)
                    store.keyspace.is_serial = False
                    wrote = store.keyspace.last_timestamp() != before
                    late = wrote and store.keyspace.last_timestamp() >= end
                    if late or status < 0 or reply.failed or call.aborted:
                        atomic_rollback(store.keyspace)
                    else:
                        status = atomic_end(store.keyspace)
                    wrote = store.keyspace.last_timestamp() != before
                    exists = wrote and _exists(store, args[1])
                if status < 0:
                    output.size = 0
                    reply_status(&reply, status)
            store.unlock()
        store.errors.check(reported_damage())
        store.committer.checked_commit(Status.OK)
        if late:
            return None
        if existence is not None:
            existence[:] = existed, exists
        return output.data[: output.size], bool(wrote)
    finally:
        free(args)
        buffer_free(&output)
        buffer_free(&scratch)
