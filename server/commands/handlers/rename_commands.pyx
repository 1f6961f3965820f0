"""RENAME, COPY and MOVE."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.databases cimport DATABASES, REGION_TAG_MASK, database_number, database_of, without_database
from everwrite.crdt.key_map cimport mixes_scopes, owning_instance
from everwrite.keys.generic cimport op_delete, op_type
from everwrite.replica.rewriting cimport op_copy
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.replacing cimport end_replacement
from everwrite.server.commands.resp.dispatch cimport KEY_BYTES_MAX, Call, put_stored_key, selected_id
from everwrite.server.commands.resp.key_gate cimport KeyGate
from everwrite.server.commands.resp.replies cimport is_word, reply_not_integer, reply_status, reply_syntax_error
from everwrite.server.commands.resp.resp cimport Reply, reply_error, reply_integer, reply_ok
from everwrite.util.coding cimport Slice, buffer_slice, slice_equal
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status

from everwrite.server.commands.resp.arguments import CommandError


cdef enum Transfer:
    NO_SOURCE = 0
    TRANSFERRED = 1
    TARGET_EXISTS = 2


cdef void abort_on_error(Call* call, int status) noexcept nogil:
    call.aborted |= status < 0
    if status < 0:
        reply_status(call.reply, status)


cdef int _transfer(Store store, Call* call, Slice target, bint replaces, bint moves) noexcept nogil:
    """Copy or move the first key to `target`. A Transfer, or a Status that was replied."""
    cdef Slice source = call.args[1]
    cdef uint64_t after = store.keyspace.last_timestamp()
    cdef int status = op_type(store.keyspace, source)
    if status == 0:
        return NO_SOURCE
    if status > 0 and slice_equal(source, target):
        return TRANSFERRED if replaces else TARGET_EXISTS
    if status > 0 and not replaces:
        status = op_type(store.keyspace, target)
        if status > 0:
            return TARGET_EXISTS
    if status >= 0:
        store.log.guard.checks_local = True    # unlike in Redis, a move writes the value again
        status = op_copy(store, source, target)
    if status >= 0:
        status = end_replacement(store, call, target, after)
    if status >= 0 and moves:
        status = op_delete(store.keyspace, source)
    abort_on_error(call, status)
    return status if status < 0 else TRANSFERRED


cdef void run_rename(Store store, Call* call) noexcept nogil:
    cdef int outcome = _transfer(store, call, call.args[2], True, True)
    if outcome == NO_SOURCE:
        reply_error(call.reply, b"ERR no such key")
    elif outcome > 0:
        reply_ok(call.reply)


cdef void run_renamenx(Store store, Call* call) noexcept nogil:
    cdef int outcome = _transfer(store, call, call.args[2], False, True)
    if outcome == NO_SOURCE:
        reply_error(call.reply, b"ERR no such key")
    elif outcome > 0:
        reply_integer(call.reply, outcome == TRANSFERRED)


cdef void _transfer_to(Store store, Call* call, int database, Slice name, bint replaces, bint moves) noexcept nogil:
    """Reply to MOVE or COPY, whose target is `name` in `database`."""
    cdef Slice target
    cdef int outcome
    if put_stored_key(call.scratch, call.databases, database, name):
        reply_status(call.reply, Status.ERR_MEMORY)
        return
    target = buffer_slice(call.scratch)
    cdef bint undeclared = not (call.internal or call.host == NULL or _declares_target(call, target))
    cdef const char* refusal = (<KeyGate>call.gate).check_key(target, False) if call.gate != NULL else NULL
    if refusal != NULL:
        reply_error(call.reply, refusal)
    elif database_number(database) == 0 and database_of(name):
        reply_error(call.reply, reserved_key_error())
    elif target.size > KEY_BYTES_MAX:
        reply_error(call.reply, b"ERR key is too long: keys may have 65536 bytes")
    elif slice_equal(target, call.args[1]):
        reply_error(call.reply, b"ERR source and destination objects are the same")
    elif call.depth and not call.internal and _is_of_other_region(call, target):
        reply_error(call.reply, b"CROSSSLOT the database is taken over, so the keys have different home regions; "
                    b"nothing was done")
    elif not _is_routed(store, call, target):
        reply_error(call.reply, b"CROSSSLOT the key has another replica set in that database; nothing was done: give "
                    b"it a {hash tag}")
    elif not undeclared or use_undeclared_key(call, target):
        outcome = _transfer(store, call, target, replaces, moves)
        if undeclared and outcome == TRANSFERRED:
            call.aborted |= not _note_undeclared_write(call, target)
        if outcome >= 0:
            reply_integer(call.reply, outcome == TRANSFERRED)


cdef bint _is_of_other_region(const Call* call, Slice target) noexcept nogil:
    """Whether `target` has a regional prefix, and belongs to another region than the call's database."""
    cdef int instance = owning_instance(call.databases, target), tag = call.database & REGION_TAG_MASK
    return tag != 0 and instance != 0 and instance & REGION_TAG_MASK != tag and mixes_scopes(call.databases, instance)


cdef bint _declares_target(const Call* call, Slice target) noexcept nogil:
    return call.command.run != run_move and slice_equal(target, call.args[2])


cdef bint use_undeclared_key(Call* call, Slice target) noexcept with gil:
    cdef bytes text = b"TRYAGAIN the leader is catching up and could not fetch the target key; nothing was done"
    try:
        if (<object>call.host).frontend.use_undeclared(target.data[: target.size], writes=True):
            return True
    except CommandError as error:
        text = error.reply.encode()
    call.aborted = True
    reply_error(call.reply, text)
    return False


cdef bint _note_undeclared_write(Call* call, Slice target) noexcept with gil:
    return (<object>call.host).frontend.note_undeclared_write(target.data[: target.size])


cdef bint _is_routed(Store store, const Call* call, Slice target) noexcept nogil:
    """Whether this node runs commands on `target`, which a nested MOVE or COPY has not declared."""
    cdef int bits = call.partition_bits
    if not call.sharded or _declares_target(call, target):
        return True
    return store.keyspace.placement.partition(target, bits) == store.keyspace.placement.partition(call.args[1], bits)


cdef int _database_argument(Reply* reply, Slice text) noexcept nogil:
    """Parse the number of a database. -1: it is none, which is replied unless `reply` is NULL."""
    cdef int64_t number = 0
    cdef bint parsed = parse_integer(text, &number)
    if parsed and 0 <= number < DATABASES:
        return <int>number
    if reply == NULL:
        pass
    elif not parsed:
        reply_not_integer(reply)
    elif number != <int>number:
        reply_error(reply, b"ERR value is out of range, value must between -2147483648 and 2147483647")
    else:
        reply_error(reply, b"ERR DB index is out of range")
    return -1


cdef bint _copy_options(Reply* reply, const Slice* args, size_t count, int* database, bint* replaces) noexcept nogil:
    """Parse the options of COPY. False: they are invalid, which is replied unless `reply` is NULL."""
    cdef size_t i = 3
    replaces[0] = False
    while i < count:
        if is_word(args[i], b"REPLACE"):
            replaces[0] = True
        elif is_word(args[i], b"DB") and i + 1 < count:
            i += 1
            database[0] = _database_argument(reply, args[i])
            if database[0] < 0:
                return False
        else:
            if reply != NULL:
                reply_syntax_error(reply)
            return False
        i += 1
    return True


cdef int copy_database(const Slice* args, size_t count) noexcept nogil:
    cdef int database = -1
    cdef bint replaces
    return database if _copy_options(NULL, args, count, &database, &replaces) else -1


cdef void run_copy(Store store, Call* call) noexcept nogil:
    cdef int database, number = -1
    cdef bint replaces
    if _copy_options(call.reply, call.args, call.count, &number, &replaces):
        database = call.database if number < 0 else selected_id(call, number)
        if call.depth == 0:
            # The client's node has chosen the target.
            database = owning_instance(call.databases, call.args[2]) or database
        _transfer_to(store, call, database, without_database(call.args[2]), replaces, False)


cdef void run_move(Store store, Call* call) noexcept nogil:
    cdef int number = _database_argument(call.reply, call.args[2])
    if number >= 0:
        _transfer_to(store, call, selected_id(call, number), without_database(call.args[1]), False, True)


cdef void run_ew_move(Store store, Call* call) noexcept nogil:
    cdef int database = owning_instance(call.databases, call.args[2]) or database_of(call.args[2])
    _transfer_to(store, call, database, without_database(call.args[2]), False, True)
