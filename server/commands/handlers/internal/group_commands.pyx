"""Groups of commands, and the key versions that guard them; see group_commands.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport bsearch, free, malloc, qsort
from libc.string cimport memcpy

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.databases cimport DATABASES, is_database_id
from everwrite.crdt.last_updates cimport ForgottenUpdates
from everwrite.crdt.state cimport ContextWalk, Head, Sum, context_next, context_walk
from everwrite.crdt.ttl.lifetimes cimport newest_added
from everwrite.keys.atomic cimport atomic_begin, atomic_end, atomic_rollback
from everwrite.keys.delete_wins cimport stamp_basis
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.key_commands cimport run_deadline
from everwrite.server.commands.handlers.noop_writes cimport (
    KeyMark, NoopRun, load_mark, noop_run_ending_at, noop_watch, same_digest,
)
from everwrite.server.commands.handlers.reply_sizes cimport least_reply_bytes, may_outgrow
from everwrite.server.commands.resp.dispatch cimport (
    Call, Command, Family, KeyWalk, check_call, command_of, keys_begin, keys_next, put_stored_key,
    run_nested, selected_id,
)
from everwrite.server.commands.resp.memory_limits cimport MemoryLimits, oom_error
from everwrite.server.commands.resp.replies cimport is_word, reply_error_about, reply_status, reply_syntax_error
from everwrite.server.commands.resp.resp cimport (
    Parsed, Parser, parser_free, parser_init, parser_next, reply_array, reply_bulk, reply_error, reply_null,
)
from everwrite.server.commands.resp.steps cimport steps_begin, steps_end
from everwrite.server.commands.resp.values cimport reply_null_array
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, get_slice, load_u64, put_slice, put_u64,
    reader_left, reader_of,
)
from everwrite.util.decimals cimport parse_integer
from everwrite.util.slice_order cimport compare_slices
from everwrite.util.status cimport Status

cdef enum:
    GROUP_FIRST_KEY = 2
    EXEC_FIRST_KEY = 4
    DIGEST_BYTES = 16
    DOT_BYTES = 16

cdef uint64_t WAS_EXPIRED = <uint64_t>1 << 63   # in the first pair of a version


cdef struct Group:
    Parser parser
    Slice text
    size_t at
    Call call               # of the command that was parsed last
    Slice* keys             # the declared ones, sorted
    size_t key_count
    Slice versions          # of the first keys
    int database            # at the beginning
    bint transaction        # it may have commands without keys
    bint writes
    size_t measured         # the replies of the commands before this offset are known to fit


# -- versions
#
# A version is the digest of a key's live state, which is the same at every replica, and then its causal context as
# origin and timestamp pairs. The digest shows expiry, and the context shows changes that were undone. The first pair
# has the origin 0, and a timestamp below that of every update that is still to come, for when those are collected.

cdef uint64_t _collected_until(Store store) noexcept nogil:
    """An upper bound of the loaded key's updates that were garbage collected, here or at the source of a copy."""
    cdef uint64_t here = (<ForgottenUpdates>store.maintenance.forgotten).raise_collected(store.keyspace.loaded_key(), 0)
    cdef uint64_t stable = stamp_basis(store.keyspace, buffer_slice(&store.keyspace.key), False)
    return max(here, min(store.keyspace.policies_since, stable))


cdef int _put_version(Store store, Slice key, Buffer* out) noexcept nogil:
    cdef KeyMark mark
    cdef Dot dot
    cdef int failed, status = load_mark(store.keyspace, key, &mark)
    if status < 0:
        return status
    cdef uint64_t since = stamp_basis(store.keyspace, buffer_slice(&store.keyspace.key), True)
    cdef uint64_t flag = WAS_EXPIRED if store.keyspace.expired else 0
    cdef ContextWalk walk = context_walk(&store.keyspace.head, store.keyspace.background())
    failed = put_u64(out, mark.digest.low) | put_u64(out, mark.digest.high)
    failed |= put_u64(out, 0) | put_u64(out, max(since, _collected_until(store)) | flag)
    while context_next(&walk, &dot):
        failed |= put_u64(out, dot.origin) | put_u64(out, dot.timestamp)
    return Status.ERR_MEMORY if failed else Status.OK


cdef bint _covers(Slice version, uint64_t origin, uint64_t timestamp) noexcept nogil:
    cdef const uint8_t* dot = version.data + DIGEST_BYTES
    while dot < version.data + version.size:
        if load_u64(dot) == origin:
            return load_u64(dot + 8) >= timestamp
        dot += DOT_BYTES
    return timestamp == 0


cdef int _has_changed(Store store, Call* call, Slice key, Slice version) noexcept nogil:
    """1 if a key differs from a version by more than no-op writes, 0 if not, or a negative Status."""
    cdef KeyMark mark
    cdef Sum digest = Sum(load_u64(version.data), load_u64(version.data + 8))
    cdef const Head* head = &store.keyspace.head
    cdef uint64_t own = store.keyspace.own_origin
    cdef int status = load_mark(store.keyspace, key, &mark)
    if status < 0:
        return status
    if version.size == DIGEST_BYTES:    # of release 0.6
        return not same_digest(mark.digest, digest)
    # The version is from the start of the run of no-op writes, or from within it.
    cdef const NoopRun* run = noop_run_ending_at(call, key, &mark)
    cdef bint noops = run != NULL and _covers(
        version, own, run.before.written if same_digest(run.before.digest, digest) else run.first
    )
    if not (noops or same_digest(mark.digest, digest)):
        return 1
    cdef uint64_t since = load_u64(version.data + DIGEST_BYTES + 8)
    if 0 < since & ~WAS_EXPIRED < _collected_until(store):
        return 1
    cdef Dot added = newest_added(head)
    if since & WAS_EXPIRED:
        # The removal of a key that had already expired is no change, and it writes no new dot.
        return not _covers(version, added.origin, added.timestamp) or (
            head.has_register and not (noops and head.dot.origin == own)
            and not _covers(version, head.dot.origin, head.dot.timestamp)
        )
    cdef size_t i
    for i in range(head.size):
        if not (noops and head.rows[i].origin == own or _covers(version, head.rows[i].origin, head.rows[i].context)):
            return 1
    return 0


cdef void run_versions(Store store, Call* call) noexcept nogil:
    cdef int status = Status.OK
    cdef Buffer version
    cdef size_t i = 2
    if not is_word(call.args[1], b"HISTORY") and not is_word(call.args[1], b"STATE"):
        reply_syntax_error(call.reply)
        return
    buffer_init(&version)
    while i < call.count and status == Status.OK:
        version.size = 0
        noop_watch(call, call.args[i])
        status = _put_version(store, call.args[i], &version)
        if status == Status.OK and put_slice(call.scratch, buffer_slice(&version)):
            status = Status.ERR_MEMORY
        i += 1
    buffer_free(&version)
    if status < 0:
        reply_status(call.reply, status)
    else:
        reply_bulk(call.reply, buffer_slice(call.scratch))


cdef bint _is_current(Store store, Call* call, Slice versions) noexcept nogil:
    """Whether the watched keys of an EW.EXEC are unchanged. False: the reply was written."""
    cdef Reader reader = reader_of(versions)
    cdef size_t at = EXEC_FIRST_KEY
    cdef Slice version
    cdef int changed = 0
    while reader_left(&reader) and changed == 0:
        version = get_slice(&reader)
        if reader.failed or at == call.count or version.size < DIGEST_BYTES or version.size % DOT_BYTES:
            reply_error(call.reply, b"ERR EW.EXEC: the versions are not those of EW.VERSIONS for the first keys")
            return False
        changed = _has_changed(store, call, call.args[at], version)
        at += 1
    if changed < 0:
        reply_status(call.reply, changed)
    elif changed:
        reply_null_array(call.reply)
    return changed == 0


# -- groups

cdef bint runs_at_client(const Command* command) noexcept nogil:
    return command.run == NULL or command.run == run_deadline


cdef int database_after(const Command* command, const Call* call, int database) noexcept nogil:
    cdef int64_t number = 0
    cdef const Slice* args = call.args
    if command.run == NULL and call.count == 2 and is_word(args[0], b"SELECT") and parse_integer(args[1], &number):
        return selected_id(call, <int>number) if 0 <= number < DATABASES else database
    return database


cdef void run_group(Store store, Call* call) noexcept nogil:
    cdef Group group
    group.text = call.args[1]
    group.versions = empty_slice()
    group.database = call.database
    group.transaction = False
    _perform(store, call, &group, GROUP_FIRST_KEY)


cdef void run_exec(Store store, Call* call) noexcept nogil:
    cdef Group group
    cdef int64_t database = 0
    if not parse_integer(call.args[1], &database) or not is_database_id(database):
        reply_error(call.reply, b"ERR DB index is out of range")
        return
    group.text = call.args[2]
    group.versions = call.args[3]
    group.database = <int>database
    group.transaction = True
    _perform(store, call, &group, EXEC_FIRST_KEY)


cdef void _perform(Store store, Call* call, Group* group, size_t first_key) noexcept nogil:
    cdef int64_t count
    if call.depth:
        reply_error_about(call.reply, b"ERR '", call.args[0], b"' is not allowed inside another command")
        return
    group.call = call[0]
    group.writes = False
    group.key_count = call.count - first_key
    group.keys = <Slice*>malloc((group.key_count + 1) * sizeof(Slice))
    if group.keys == NULL:
        reply_status(call.reply, Status.ERR_MEMORY)
        return
    memcpy(group.keys, call.args + first_key, group.key_count * sizeof(Slice))
    qsort(group.keys, group.key_count, sizeof(Slice), compare_slices)
    parser_init(&group.parser)
    count = _check(group)
    if count >= 0 and _is_current(store, call, group.versions):
        _run(store, group, count)
        call.hits = group.call.hits
        call.misses = group.call.misses
    parser_free(&group.parser)
    free(group.keys)


cdef int _next_command(Group* group) noexcept nogil:
    """Parse the next command into `group.call`. A Parsed."""
    cdef size_t consumed = 0
    cdef int parsed = parser_next(&group.parser, group.text.data + group.at, group.text.size - group.at, &consumed)
    group.at += consumed
    group.call.args = group.parser.args
    group.call.count = group.parser.count
    return parsed


cdef int64_t _check(Group* group) noexcept nogil:
    """The number of commands; -1 if one of them cannot be run, which was replied."""
    cdef Call* call = &group.call
    cdef bint may_write = call.command.family == Family.FAMILY_WRITE
    cdef const Command* command
    cdef int64_t count = 0
    group.at = 0
    call.database = group.database
    while group.at < group.text.size:
        if _next_command(group) != Parsed.PARSE_COMMAND:
            reply_error(call.reply, b"ERR EW.GROUP: the first argument is not a sequence of whole commands")
            return -1
        command = command_of(call.args, call.count)
        if (
            command == NULL or command.encloses or command.stored_keys
            or (not group.transaction and (command.run == NULL or not command.keyed))
            or (command.family == Family.FAMILY_WRITE and not may_write)
        ):
            reply_error_about(call.reply, b"ERR EW.GROUP: '", call.args[0], b"' cannot be part of a group")
            return -1
        if not check_call(command, call):
            return -1
        if command.run != NULL and not _is_declared(group, command):
            return -1
        if call.memory != NULL and (<MemoryLimits>call.memory).refuses(command, call):
            _reply_full(group)
            return -1
        call.database = database_after(command, call, call.database)
        group.writes |= command.family == Family.FAMILY_WRITE
        count += 1
    return count


cdef void _reply_full(Group* group) noexcept nogil:
    cdef char text[128]
    snprintf(text, sizeof(text), b"EXECABORT Transaction discarded because of: %s", oom_error())
    reply_error(group.call.reply, <const char*>text if group.transaction else oom_error())


cdef bint _is_declared(Group* group, const Command* command) noexcept nogil:
    """Whether the group declares all keys of the current command. False: the error was replied."""
    cdef Call* call = &group.call
    cdef KeyWalk walk = keys_begin(command, call.args, call.count)
    cdef Slice key
    while keys_next(&walk) and walk.position:
        key = walk.key
        if call.database or call.databases.count:
            call.scratch.size = 0
            if put_stored_key(call.scratch, call.databases, call.database, key):
                reply_status(call.reply, Status.ERR_MEMORY)
                return False
            key = buffer_slice(call.scratch)
        if bsearch(&key, group.keys, group.key_count, sizeof(Slice), compare_slices) == NULL:
            reply_error_about(call.reply, b"ERR EW.GROUP: the key '", walk.key, b"' is not declared")
            return False
    return True


cdef bint _next_reads_fit(Store store, Group* group) noexcept nogil:
    """Whether the reply has room for the values that the next commands read. A write ends what can be foreseen."""
    cdef Call* call = &group.call
    cdef size_t at = group.at, room = call.reply.limit - call.reply.out.size, total = 0
    cdef int database = call.database
    cdef const Command* command
    while total <= room and group.at < group.text.size and _next_command(group) == Parsed.PARSE_COMMAND:
        command = command_of(call.args, call.count)
        if command.family == Family.FAMILY_WRITE or command.atomic:
            break
        total += least_reply_bytes(store, command, call.args, call.count, call.databases, database, room - total)
        database = database_after(command, call, database)
    group.measured, group.at = group.at, at
    return total <= room


cdef void _reply_discarded(Call* call, size_t mark, size_t error_at) noexcept nogil:
    """Replace the reply from `mark` on by EXECABORT, with the error at `error_at` as its cause."""
    cdef const char* error = <const char*>call.reply.out.data + error_at
    cdef size_t size = call.reply.out.size - error_at
    cdef char cause[320]
    snprintf(cause, sizeof(cause), b"' failed while it was running")
    if size > 3 and error[0] == c'-':
        snprintf(cause, sizeof(cause), b"' failed while it was running: %.*s", <int>(size - 3), error + 1)
    call.reply.out.size = mark
    reply_error_about(call.reply, b"EXECABORT Transaction discarded because '", call.args[0], cause)


cdef bint _is_trial(Call* call) noexcept with gil:
    return call.host != NULL and (<object>call.host).frontend.in_trial


cdef void _run(Store store, Group* group, int64_t count) noexcept nogil:
    """Run the commands. As in Redis, an error of one does not undo the others."""
    cdef Call* call = &group.call
    cdef const Command* command
    cdef size_t mark = call.reply.out.size, last = mark, done = 0
    cdef bint fits = True, trial = False
    cdef int status = atomic_begin(store.keyspace) if group.writes else Status.OK
    if status < 0:
        reply_status(call.reply, status)
        return
    if group.writes:
        steps_begin(store.keyspace)
    reply_array(call.reply, count)
    group.at = group.measured = 0
    call.database = group.database
    while group.at < group.text.size and not (call.reply.failed or call.aborted):
        last = call.reply.out.size
        if group.at >= group.measured and may_outgrow(last - mark, call.reply.limit - mark, done, count):
            fits = _next_reads_fit(store, group)
        if not fits:
            break
        done += 1
        if _next_command(group) != Parsed.PARSE_COMMAND:
            status = Status.ERR_MEMORY
            break
        command = command_of(call.args, call.count)
        if runs_at_client(command):
            call.database = database_after(command, call, call.database)
            reply_null(call.reply)
        else:
            run_nested(store, call, call.args, call.count)
        if call.aborted and _is_trial(call):
            # One run finds the undeclared keys of all its scripts.
            trial, call.aborted = True, False
    call.aborted |= trial
    cdef bint commits = fits and status >= 0 and not (call.reply.failed or call.aborted)
    if group.writes:
        status = steps_end(store.keyspace, commits) or status
    if group.writes and (status < 0 or not commits):
        atomic_rollback(store.keyspace)
    elif group.writes:
        status = atomic_end(store.keyspace)
    if status < 0:
        call.reply.out.size = mark
        reply_status(call.reply, status)
    elif not fits:
        call.reply.out.size = mark
        reply_error(call.reply, b"EXECABORT Transaction discarded because the reply is too large: "
                    b"ask for less at a time")
    elif call.aborted:
        _reply_discarded(call, mark, last)
