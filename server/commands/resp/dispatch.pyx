"""Command lookup, key extraction and dispatch; see dispatch.pxd."""

from cpython.pycapsule cimport PyCapsule_GetName, PyCapsule_GetPointer
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcmp, memcpy, memset

from everwrite.crdt.databases cimport INSTANCE_PREFIX_BYTES, database_number, database_of
from everwrite.crdt.guarded_clock cimport GuardedClock
from everwrite.crdt.key_map cimport KeyTable
from everwrite.keys.atomic cimport atomic_begin, atomic_end, atomic_rollback
from everwrite.keys.changes.change_log cimport GROUP_BYTES_LIMIT
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.key_gate cimport KeyGate
from everwrite.server.commands.resp.memory_limits cimport MemoryLimits, oom_error
from everwrite.server.commands.resp.replies cimport (
    is_word, reply_error_about, reply_sent, reply_status, reply_wrong_arity,
)
from everwrite.server.commands.resp.resp cimport ReplyFailure, reply_error, reply_raw
from everwrite.server.commands.resp.steps cimport forget_undone_deletions, has_steps, note_read, steps_begin, steps_end
from everwrite.util.arguments cimport bytes_slice, bytes_slices
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_reserve, put_bytes, slice_of, store_u64,
)
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Fault, Status, last_fault

cdef enum:
    NAME_BYTES_MAX = 24
    SLOT_BITS = 11
    SLOTS = 1 << SLOT_BITS  # at least twice COMMANDS_MAX

cdef Command table[COMMANDS_MAX]
cdef int table_size = 0
cdef int slots[SLOTS]       # 1 + index into the table, 0: empty
memset(slots, 0, sizeof(slots))


# -- lookup

cdef inline uint64_t _upper(uint64_t word) noexcept nogil:
    """ASCII upper case of eight bytes at once: clear bit 5 of the bytes in 'a'..'z'."""
    cdef uint64_t low = word & <uint64_t>0x7f7f7f7f7f7f7f7f
    cdef uint64_t from_a = low + <uint64_t>0x1f1f1f1f1f1f1f1f
    cdef uint64_t after_z = low + <uint64_t>0x0505050505050505
    return word ^ ((((from_a ^ after_z) & ~word) & <uint64_t>0x8080808080808080) >> 2)


cdef inline void _words(Slice name, uint64_t* words) noexcept nogil:
    cdef uint64_t word = 0
    cdef size_t i
    words[0] = words[1] = words[2] = 0
    if name.size <= 8:
        # In a register: loading a word that memcpy has just stored in pieces stalls the CPU.
        for i in range(name.size):
            word |= <uint64_t>name.data[i] << 8 * i
        store_u64(<uint8_t*>words, _upper(word))
        return
    memcpy(words, name.data, name.size)
    words[0] = _upper(words[0])
    words[1] = _upper(words[1])
    words[2] = _upper(words[2])


cdef inline size_t _slot(const uint64_t* words, int parent) noexcept nogil:
    return <size_t>((((words[0] ^ (words[1] * 3)) + parent) * <uint64_t>0x9e3779b97f4a7c15) >> (64 - SLOT_BITS))


cdef inline const Command* _find(Slice name, int parent) noexcept nogil:
    cdef uint64_t words[3]
    cdef size_t slot
    cdef Command* command
    if name.size == 0 or name.size > NAME_BYTES_MAX:
        return NULL
    _words(name, words)
    slot = _slot(words, parent)
    while slots[slot]:
        command = &table[slots[slot] - 1]
        if (
            command.name[0] == words[0] and command.name[1] == words[1] and command.name[2] == words[2]
            and command.name_size == name.size and command.parent == parent
        ):
            return command
        slot = (slot + 1) & (SLOTS - 1)
    return NULL


cdef const Command* find_command(Slice name) noexcept nogil:
    return _find(name, 0)


cdef const Command* command_of(const Slice* args, size_t count) noexcept nogil:
    cdef const Command* command = _find(args[0], 0)
    cdef const Command* subcommand
    if command == NULL or not command.has_subcommands or count < 2:
        return command
    subcommand = _find(args[1], command.index + 1)
    return subcommand if subcommand != NULL else command


cdef const Command* command_at(int index) noexcept nogil:
    return &table[index]


# -- keys

cdef void keys_open_spec(KeyWalk* walk) noexcept nogil:
    """Find the keys of the next specification. Malformed arguments have none; the handler reports them."""
    cdef const KeySpec* spec = &walk.command.specs[walk.spec]
    cdef size_t first = spec.start
    cdef int64_t number = 0
    walk.spec += 1
    walk.at = walk.end = 0
    walk.step = spec.step
    if spec.keyword[0]:
        while first < walk.count and not is_word(walk.args[first], spec.keyword):
            first += 1
        first += 1
    if first >= walk.count:
        return
    if spec.counted:
        if parse_integer(walk.args[first], &number) and 0 < number <= <int64_t>(walk.count - first - 1) // spec.step:
            walk.at = first + 1
            walk.end = walk.at + number * spec.step
        return
    walk.at = first
    if spec.last >= 0:
        walk.end = min(first + spec.last + 1, walk.count)
    elif spec.limit:
        walk.end = first + (walk.count - first) // spec.limit
    else:
        walk.end = walk.count + spec.last + 1


cdef const Slice* stored_arguments(
    const Command* command, const Slice* args, size_t count, const KeyTable* table, int database, Buffer* space
) noexcept nogil:
    cdef KeyWalk walk = keys_begin(command, args, count)
    cdef size_t start, size = count * sizeof(Slice)
    while keys_next(&walk):
        size += INSTANCE_PREFIX_BYTES + walk.key.size
    space.size = 0
    # Reserved at once, so that the slices stay valid.
    if buffer_reserve(space, size) < 0 or put_bytes(space, args, count * sizeof(Slice)) < 0:
        return NULL
    walk = keys_begin(command, args, count)
    while keys_next(&walk) and walk.position:
        start = space.size
        put_stored_key(space, table, database, walk.key)
        (<Slice*>space.data)[walk.position] = slice_of(space.data + start, space.size - start)
    return <const Slice*>space.data


# -- dispatch

cdef void reply_unknown(Call* call) noexcept nogil:
    cdef size_t i, before, start, size
    reply_raw(call.reply, b"-ERR unknown command '", 22)
    reply_sent(call.reply, call.args[0], 128)
    reply_raw(call.reply, b"', with args beginning with: ", 29)
    start = call.reply.out.size
    for i in range(1, call.count):
        before = call.reply.out.size - start
        if before >= 128 or call.reply.failed:
            break
        size = 128 - before
        reply_raw(call.reply, b"'", 1)
        reply_sent(call.reply, call.args[i], size)
        reply_raw(call.reply, b"' ", 2)
    reply_raw(call.reply, b"\r\n", 2)


cdef bint check_call(const Command* command, Call* call) noexcept nogil:
    cdef KeyWalk walk
    if not arity_fits(command, call.count):
        reply_wrong_arity(call.reply, command.text)
        return False
    if 0 < <size_t>command.only_key < call.count and call.args[command.only_key].size <= KEY_BYTES_MAX:
        return True
    walk = keys_begin(command, call.args, call.count)
    while keys_next(&walk):
        if walk.key.size > KEY_BYTES_MAX:
            reply_error(call.reply, b"ERR key is too long: keys may have 65536 bytes")
            return False
    return True


cdef void _refuse_large_group(Call* call, size_t mark) noexcept nogil:
    """Abort a command after a change did not fit into its atomic group. So does every command that encloses it."""
    cdef Buffer* out = call.reply.out
    call.aborted = True
    if out.size < mark + 10 or memcmp(out.data + mark, b"-EXECABORT", 10):
        out.size = mark
        reply_error(call.reply, b"ERR the writes exceed the 144 MiB of an atomic group; nothing was done")


cdef inline bint _has_disk_fault(const Fault* fault) noexcept nogil:
    return fault.refused in (Status.ERR_CORRUPT, Status.ERR_IO, Status.ERR_READ_ONLY)


cdef bint _admit(Store store, const Command* command, Call* call) noexcept nogil:
    """Check a command against the limits on live data, and record its use of keys. False: the error was replied."""
    # As in Redis, a script that has begun to write is not stopped half-way.
    cdef bint begun = (
        store.keyspace.atomic and store.keyspace.user_change_count != store.keyspace.counts.user_change_count
    )
    if not (begun or call.allows_oom) and (<MemoryLimits>call.memory).refuses(command, call):
        reply_error(call.reply, oom_error())
        return False
    if call.depth or not call.repeated:
        (<MemoryLimits>call.memory).touch(command, call)
    return True


cdef void run_checked(Store store, const Command* command, Call* call) noexcept nogil:
    cdef size_t mark = call.reply.out.size
    cdef uint64_t before = store.keyspace.last_timestamp() if call.observe != NULL else 0
    cdef bint groups = command.atomic and not store.keyspace.atomic
    cdef bint writes = command.family == Family.FAMILY_WRITE or command.atomic
    cdef int status = Status.OK
    cdef Fault* fault = last_fault()
    cdef bint checked = store.log.guard.checks_local, may_miss, is_refused
    cdef const char* refusal
    call.command = command
    call.scratch.size = 0
    call.aborted = False
    if call.gate != NULL:
        refusal = (<KeyGate>call.gate).check_command(command, call.args, call.count, False)
        if refusal != NULL:
            reply_error(call.reply, refusal)
            return
    if call.memory != NULL and not _admit(store, command, call):
        return
    if call.prepare != NULL:
        may_miss = store.keyspace.lsm.cache.allow_misses(call.restarts and command.restarts)
        call.prepare(call.observer, store, call, mark, False)
        store.keyspace.lsm.cache.allow_misses(may_miss)
    if groups:
        status = atomic_begin(store.keyspace)
    if status == Status.OK:
        if groups and (command.routed or command.encloses):
            steps_begin(store.keyspace)
        if call.depth == 0:
            fault.offset = fault.refused = 0
        if not (_has_disk_fault(fault) or store.keyspace.lsm.cache.attempt.missed):
            store.log.guard.checks_local = command.creates
            may_miss = store.keyspace.lsm.cache.allow_misses(call.restarts and command.restarts)
            command.run(store, call)
            store.keyspace.lsm.cache.allow_misses(may_miss)
            store.log.guard.checks_local = checked
        if store.keyspace.lsm.cache.attempt.missed:
            call.aborted, status = True, Status.ERR_MISSED
        elif _has_disk_fault(fault):
            # Another replica would have succeeded, so a transaction or script must not go on without this command.
            call.aborted, status = True, fault.refused
        is_refused = call.aborted or fault.offset == GROUP_BYTES_LIMIT
        if groups:
            status = steps_end(store.keyspace, not (call.reply.failed or is_refused)) or status
        if writes and fault.offset == GROUP_BYTES_LIMIT and status in (Status.OK, Status.ERR_TOO_LARGE):
            status = Status.OK
            _refuse_large_group(call, mark)
        if groups and (call.reply.failed or call.aborted or status < 0):
            atomic_rollback(store.keyspace)
        elif groups:
            status = atomic_end(store.keyspace)
    if status < 0:
        call.reply.out.size = mark
        reply_status(call.reply, status)
        if call.depth == 0:
            fault.refused = 0
    if call.observe != NULL:
        may_miss = store.keyspace.lsm.cache.allow_misses(call.restarts and command.restarts)
        call.observe(call.observer, store, call, mark, store.keyspace.last_timestamp() != before)
        store.keyspace.lsm.cache.allow_misses(may_miss)


cdef void run_command(Store store, const Command* command, Call* call) noexcept nogil:
    cdef size_t mark = call.reply.out.size
    cdef int failure
    if not check_call(command, call):
        return
    call.unresolved = call.blocks = False
    if command.family == Family.FAMILY_WRITE and (<GuardedClock>store.clock).refuses_writes:
        reply_error(call.reply, b"UNAVAILABLE this node's clock is ahead, so its writes cannot replicate; nothing was "
                    b"done: use another node, and see /readyz on this one")
        return
    run_checked(store, command, call)
    if call.reply.failed:
        # Over the limit, or out of memory: nothing of it can have been sent yet.
        failure = call.reply.failed
        call.reply.out.size = mark
        call.reply.failed = 0
        call.aborted |= call.depth > 0      # the enclosing command would go on with a reply that is full
        if failure == ReplyFailure.REPLY_TOO_LARGE:
            reply_error(call.reply, b"ERR the reply is too large: ask for less at a time")
        else:
            reply_error(call.reply, b"OOM out of memory while building the reply")


cdef bint _names_other_database(const Command* command, const Slice* args, size_t count) noexcept nogil:
    cdef KeyWalk walk = keys_begin(command, args, count)
    while keys_next(&walk):
        if database_of(walk.key):
            return True
    return False


cdef void _note_step(Store store, const Command* command, const Call* call) noexcept nogil:
    cdef KeyWalk walk = keys_begin(command, call.args, call.count)
    forget_undone_deletions(store.keyspace)
    if command.family == Family.FAMILY_READ and not call.internal and arity_fits(command, call.count):
        while keys_next(&walk) and walk.position:
            note_read(walk.key)


cdef bint _may_list(Call* call, bint reads) noexcept with gil:
    return call.host == NULL or (<object>call.host).frontend.use_listing(reads)


cdef void run_nested(Store store, Call* call, const Slice* args, size_t count) noexcept nogil:
    cdef const Command* command = command_of(args, count)
    cdef Call inner = call[0]
    cdef Buffer scratch, space
    buffer_init(&scratch)
    buffer_init(&space)
    inner.args = args
    inner.count = count
    inner.scratch = &scratch
    inner.depth += 1
    inner.retry = NULL
    inner.aborted = inner.unresolved = False
    if command != NULL and maps_keys(command, args, count, call.databases, call.database):
        inner.args = stored_arguments(command, args, count, call.databases, call.database, &space)
    if command == NULL:
        reply_unknown(&inner)
    elif command.run == NULL:
        reply_error_about(call.reply, b"ERR '", args[0], b"' is not allowed inside another command")
    elif database_number(call.database) == 0 and not call.internal and _names_other_database(command, args, count):
        reply_error(call.reply, b"ERR the key begins with a prefix that is reserved for the databases 1 to 15")
    elif inner.args == NULL:
        reply_status(call.reply, Status.ERR_MEMORY)
    elif (command.listing or command.sweeps) and not _may_list(call, command.family != Family.FAMILY_WRITE):
        reply_error(call.reply, b"TRYAGAIN the node is catching up and may lack keys; nothing was done")
        inner.aborted = True
    elif call.user.size == 0 or call.authorize == NULL or call.authorize(call.policy, command, &inner):
        run_command(store, command, &inner)
        if has_steps():
            _note_step(store, command, &inner)
    call.hits = inner.hits
    call.misses = inner.misses
    call.aborted |= inner.aborted
    buffer_free(&scratch)
    buffer_free(&space)


# -- for command_table

def define(row, set flags, handler):
    """Add a `rows.Row` to the native table, and return its index.

    `flags` are its own and its container's. `handler` is the capsule of its C function, or None.
    """
    global table_size
    container, _, word = row.name.encode().rpartition(b"|")
    cdef const Command* parent = find_command(bytes_slice(container))
    cdef Command* command
    cdef size_t slot
    if table_size == COMMANDS_MAX:
        raise ValueError(f"no room in the command table for {row.name}: raise COMMANDS_MAX")
    if len(word) > NAME_BYTES_MAX or len(row.keys) > KEY_SPECS_MAX:
        raise ValueError(f"{row.name} has too long a name, or too many key specifications")
    if container and parent == NULL:
        raise ValueError(f"{row.name} precedes its container in the command table")
    command = &table[table_size]
    memset(command, 0, sizeof(Command))
    command.parent = parent.index + 1 if container else 0
    if _find(bytes_slice(word), command.parent) != NULL:
        raise ValueError(f"{row.name} is in the command table twice")
    _words(bytes_slice(word), command.name)
    command.name_size = len(word)
    _copy_text(command.text, sizeof(command.text), row.name)
    command.index = table_size
    if handler is not None:
        command.run = <Handler>PyCapsule_GetPointer(handler, PyCapsule_GetName(handler))
    _describe(command, row, flags)
    if container:
        table[parent.index].has_subcommands = True
    slot = _slot(command.name, command.parent)
    while slots[slot]:
        slot = (slot + 1) & (SLOTS - 1)
    table_size += 1
    slots[slot] = table_size
    return command.index


cdef int _copy_text(char* into, size_t room, str text) except -1:
    cdef bytes data = text.encode()
    if <size_t>len(data) >= room:
        raise ValueError(f"no room in the command table for the name {text}")
    memcpy(into, <const char*>data, len(data))
    return 0


cdef int _describe(Command* command, row, set flags) except -1:
    cdef KeySpec* native
    command.arity = row.arity
    command.keyed = row.keyed
    command.routed = "routed" in row.flags
    command.sweeps = "sweeps" in row.flags
    command.stored_keys = "stored_keys" in row.flags
    command.encloses = row.encloses
    command.atomic = row.atomic
    command.everywhere = "everywhere" in row.flags
    command.noscript = "noscript" in row.flags
    command.creates = "denyoom" in row.flags
    command.grows = row.is_leaf and command.creates and "resolves" not in row.flags
    command.may_block = "blocking" in row.flags and command.run != NULL
    command.divisible = row.split is not None or not row.keys
    command.read_only = "readonly" in flags
    command.cacheable = "cacheable" in flags
    command.listing = "listing" in flags
    command.no_touch = "no_touch" in flags
    command.no_pause = "no_pause" in flags
    command.on_sentinel = "on_sentinel" in flags
    command.subscription = "subscription" in flags
    command.unsubscribes = "unsubscribes" in flags
    command.long_ = "fast" not in row.flags and "@string" not in row.categories
    if command.run == NULL:
        command.family = Family.FAMILY_CONTROL
    elif row.writes:
        command.family = Family.FAMILY_WRITE
    else:
        command.family = Family.FAMILY_READ if row.keyed or "readonly" in row.flags else Family.FAMILY_CONNECTION
    # Other handlers have effects that no undo reaches. The commands that they enclose may restart them all the same.
    command.restarts = command.family in (Family.FAMILY_READ, Family.FAMILY_WRITE) and not (
        command.encloses or {"@scripting", "@transaction"} & {*row.categories} or "everywhere" in row.flags
    )
    for spec in row.keys:
        native = &command.specs[command.spec_count]
        _copy_text(native.keyword, sizeof(native.keyword), spec.keyword)
        native.start, native.last, native.step, native.limit = spec.start, spec.last, spec.step, spec.limit
        native.counted = spec.counted
        command.spec_count += 1
    native = &command.specs[0]
    if command.spec_count == 1 and native.last == 0 and not native.keyword[0] and not native.counted:
        command.only_key = native.start
    return 0


def locate(words):
    """The index in the table of a command (a list or tuple of bytes) and the positions of its keys; None if unknown."""
    if not words:
        return None
    cdef Slice* args = bytes_slices(words)
    cdef const Command* command = command_of(args, len(words))
    cdef KeyWalk walk
    positions = []
    try:
        if command == NULL:
            return None
        walk = keys_begin(command, args, len(words))
        while keys_next(&walk) and walk.position:
            positions.append(walk.position)
        return command.index, positions
    finally:
        free(args)
