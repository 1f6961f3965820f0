"""Commands on keys of any type, and the few on the connection that need no Python."""

from cpython.bytes cimport PyBytes_AS_STRING
from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport strlen, strncasecmp

from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS, element_counts
from everwrite.crdt.state cimport KIND_LAST, Kind, head_count
from everwrite.keys.atomic cimport atomic_begin, atomic_end, atomic_finish
from everwrite.keys.collections cimport op_cardinality
from everwrite.keys.data_type cimport DataType
from everwrite.keys.generic cimport (
    op_clear, op_deadline, op_delete, op_delete_unseen, op_expire_at, op_persist, op_type,
)
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.scans cimport Elements, elements_close, elements_next, elements_open
from everwrite.keys.sizes cimport head_written_at
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.noop_writes cimport NoopProbe, noop_probe, noop_record
from everwrite.server.commands.resp.steps cimport note_deletion, was_read
from everwrite.server.commands.resp.dispatch cimport Call, note_lookup
from everwrite.server.commands.resp.memory_limits cimport ENTRY_OVERHEAD_BYTES, MemoryLimits
from everwrite.server.commands.resp.replies cimport (
    is_word,
    reply_count,
    reply_error_about,
    reply_not_integer,
    reply_status,
    reply_syntax_error,
    reply_wrong_arity,
)
from everwrite.server.commands.resp.resp cimport (
    reply_bulk, reply_error, reply_integer, reply_null, reply_ok, reply_raw, reply_simple,
)
from everwrite.types.strings.bit_writes cimport bit_write_bytes, op_bits_begin
from everwrite.util.coding cimport Slice
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status, last_fault

from everwrite.types.table import REDIS_NAMES

_TYPE_NAMES = [name.encode() for name in REDIS_NAMES]
cdef const char* type_names[KIND_LAST + 1]
for _kind in range(len(_TYPE_NAMES)):
    type_names[_kind] = PyBytes_AS_STRING(_TYPE_NAMES[_kind])

cdef enum:
    DEADLINE_MS_MAX = 3600000
    MEMORY_SAMPLES = 5

# op_deadline keeps its errors apart from its answers.
cdef enum:
    DEADLINE_NONE = -1
    DEADLINE_NO_KEY = -2
    DEADLINE_ERRORS_BELOW = -100


cdef bint is_type_name(Slice name, int kind) noexcept nogil:
    cdef const char* text = type_names[kind]
    return name.size == strlen(text) and strncasecmp(<const char*>name.data, text, name.size) == 0


cdef int delete_key(Store store, const Call* call, Slice key) noexcept nogil:
    cdef int status = op_delete(store.keyspace, key)
    if status != Status.ERR_TOO_LARGE or call.depth or not store.keyspace.atomic:
        return status
    last_fault().offset = 0
    status = atomic_end(store.keyspace) or op_delete(store.keyspace, key)
    return atomic_begin(store.keyspace) or status


cdef int delete_unseen(Store store, Call* call, Slice key) noexcept nogil:
    if was_read(key) and not store.keyspace.delete_wins(key):
        return 0    # as GETDEL, the poll leaves a value that has not arrived for the next one
    cdef NoopProbe probe = noop_probe(store.keyspace, call, key)
    cdef int status = op_delete_unseen(store.keyspace, key)
    noop_record(store.keyspace, &probe)
    return status


cdef void run_del(Store store, Call* call) noexcept nogil:
    cdef size_t i
    cdef int64_t removed = 0
    cdef bint alone = call.count > 2 and not store.keyspace.atomic
    cdef int status = atomic_begin(store.keyspace) if alone else Status.OK
    for i in range(1, call.count if status == Status.OK else 1):
        if call.internal:
            status = op_clear(store.keyspace, call.args[i])     # the enclosing command replaces the key
        else:
            status = delete_key(store, call, call.args[i]) or delete_unseen(store, call, call.args[i])
            note_deletion(store.keyspace, call.args[i], store.keyspace.last_timestamp(), False)
        if status < 0:
            break
        removed += status
    if alone:
        status = atomic_finish(store.keyspace, status)
    reply_count(call.reply, status, removed)


cdef void run_exists(Store store, Call* call) noexcept nogil:
    cdef size_t i
    cdef int64_t found = 0
    cdef int kind
    for i in range(1, call.count):
        kind = op_type(store.keyspace, call.args[i])
        if kind < 0:
            reply_status(call.reply, kind)
            return
        note_lookup(call, kind != Kind.KIND_NONE)
        found += kind != Kind.KIND_NONE
    reply_integer(call.reply, found)


cdef void run_type(Store store, Call* call) noexcept nogil:
    cdef int kind = op_type(store.keyspace, call.args[1])
    if kind < 0:
        reply_status(call.reply, kind)
    else:
        reply_simple(call.reply, type_names[kind])


cdef void _time_left(Store store, Call* call, bint absolute, bint seconds) noexcept nogil:
    cdef int64_t answer = op_deadline(store.keyspace, call.args[1])
    if answer < DEADLINE_ERRORS_BELOW:
        reply_status(call.reply, <int>(answer - DEADLINE_ERRORS_BELOW))
        return
    if answer >= 0:
        if not absolute:
            answer -= store.clock.now_ms()
            if answer < 0:
                answer = 0
        if seconds:
            answer = answer // 1000 + (answer % 1000 >= 500)
    reply_integer(call.reply, answer)


cdef void run_ttl(Store store, Call* call) noexcept nogil:
    _time_left(store, call, False, True)


cdef void run_pttl(Store store, Call* call) noexcept nogil:
    _time_left(store, call, False, False)


cdef void run_expiretime(Store store, Call* call) noexcept nogil:
    _time_left(store, call, True, True)


cdef void run_pexpiretime(Store store, Call* call) noexcept nogil:
    _time_left(store, call, True, False)


cdef enum ExpireFlag:
    EXPIRE_NX = 1
    EXPIRE_XX = 2
    EXPIRE_GT = 4
    EXPIRE_LT = 8


cdef int _expire_flags(Call* call) noexcept nogil:
    """Read what follows EXPIRE key time. -1: the error was replied."""
    cdef int flags = 0
    cdef size_t i
    for i in range(3, call.count):
        if is_word(call.args[i], b"NX"):
            flags |= EXPIRE_NX
        elif is_word(call.args[i], b"XX"):
            flags |= EXPIRE_XX
        elif is_word(call.args[i], b"GT"):
            flags |= EXPIRE_GT
        elif is_word(call.args[i], b"LT"):
            flags |= EXPIRE_LT
        else:
            reply_error_about(call.reply, b"ERR Unsupported option ", call.args[i], b"")
            return -1
    if flags & EXPIRE_NX and flags & (EXPIRE_XX | EXPIRE_GT | EXPIRE_LT):
        reply_error(call.reply, b"ERR NX and XX, GT or LT options at the same time are not compatible")
        return -1
    if flags & EXPIRE_GT and flags & EXPIRE_LT:
        reply_error(call.reply, b"ERR GT and LT options at the same time are not compatible")
        return -1
    return flags


cdef bint _expire_allowed(int flags, int64_t deadline, int64_t current) noexcept nogil:
    """Whether the flags let `deadline` replace `current`; a key without one lives for ever."""
    if flags & EXPIRE_NX and current != DEADLINE_NONE:
        return False
    if flags & EXPIRE_XX and current == DEADLINE_NONE:
        return False
    if flags & EXPIRE_GT and (current == DEADLINE_NONE or deadline <= current):
        return False
    return not (flags & EXPIRE_LT and current != DEADLINE_NONE and deadline >= current)


cdef void _expire(Store store, Call* call, const char* name, bint seconds, bint relative) noexcept nogil:
    cdef int64_t deadline = 0, base = 0, unit_ms = 1000 if seconds else 1, current
    cdef int flags = _expire_flags(call), status
    cdef char text[80]
    if flags < 0:
        return
    if not parse_integer(call.args[2], &deadline):
        reply_not_integer(call.reply)
        return
    if relative:
        base = store.clock.now_ms()
    if deadline > (INT64_MAX - base) // unit_ms or deadline < INT64_MIN // unit_ms:
        snprintf(text, sizeof(text), b"ERR invalid expire time in '%s' command", name)
        reply_error(call.reply, text)
        return
    deadline = deadline * unit_ms + base
    if flags:
        current = op_deadline(store.keyspace, call.args[1])
        if current < DEADLINE_ERRORS_BELOW:
            reply_status(call.reply, <int>(current - DEADLINE_ERRORS_BELOW))
            return
        if current == DEADLINE_NO_KEY or not _expire_allowed(flags, deadline, current):
            reply_integer(call.reply, 0)
            return
    if call.internal and deadline <= store.clock.now_ms():
        status = op_clear(store.keyspace, call.args[1])     # as in `run_del`
    else:
        # The store takes positive times; whatever is before 1970 is past all the same.
        status = op_expire_at(store.keyspace, call.args[1], deadline if deadline > 0 else 1)
    if status == 0 and deadline <= store.clock.now_ms():
        status = delete_unseen(store, call, call.args[1])
    reply_count(call.reply, status, status)


cdef void run_expire(Store store, Call* call) noexcept nogil:
    _expire(store, call, b"expire", True, True)


cdef void run_pexpire(Store store, Call* call) noexcept nogil:
    _expire(store, call, b"pexpire", False, True)


cdef void run_expireat(Store store, Call* call) noexcept nogil:
    _expire(store, call, b"expireat", True, False)


cdef void run_pexpireat(Store store, Call* call) noexcept nogil:
    _expire(store, call, b"pexpireat", False, False)


cdef void run_persist(Store store, Call* call) noexcept nogil:
    cdef int status = op_persist(store.keyspace, call.args[1])
    reply_count(call.reply, status, status)


cdef int64_t _elements_bytes(Keyspace keys, Slice key, int kind, int64_t samples) noexcept nogil:
    """The footprint of a collection, from the mean of its first `samples` elements (0: all). A Status when negative."""
    cdef Elements* it = NULL
    cdef Slice name, value
    cdef int64_t seen = 0, total = 0, summary = 0, count = 0
    cdef int status = op_cardinality(keys, key, kind, &count)
    if status < 0:
        return status
    status = elements_open(keys, key, kind, &it)
    if status <= 0:
        return status
    if TRAITS[kind].summary and (status := elements_next(keys, it, &name, &value)) > 0:
        summary, count = (<DataType>DATA_TYPES[kind]).footprint(&it.element, name), head_count(&keys.head, kind) - 1
    while status > 0 and seen < min(samples or count, count) and (status := elements_next(keys, it, &name, &value)) > 0:
        if element_counts(kind, name):
            total += (<DataType>DATA_TYPES[kind]).footprint(&it.element, name)
            seen += 1
    elements_close(keys, it)
    if status < 0:
        return status
    total = total * count // seen if 0 < seen < count else total
    return summary + total + (<DataType>DATA_TYPES[kind]).table_footprint(count)


cdef int64_t stored_key_bytes(Store store, Slice key, int kind, int64_t samples) noexcept nogil:
    cdef Slice value
    cdef int64_t size
    if kind == Kind.KIND_STRING:
        size = op_bits_begin(store.keyspace, key, &value)
        if size > 0 and (size := bit_write_bytes(store.keyspace)) >= 0:
            size += <int64_t>value.size
    else:
        size = _elements_bytes(store.keyspace, key, kind, samples)
    return size if size < 0 else size + <int64_t>key.size + ENTRY_OVERHEAD_BYTES


cdef const char* type_name_of(int kind) noexcept nogil:
    return type_names[kind]


cdef void run_memory_usage(Store store, Call* call) noexcept nogil:
    cdef int64_t samples = MEMORY_SAMPLES, bytes_used
    cdef int kind
    if call.count > 3:
        if call.count != 5 or not is_word(call.args[3], b"SAMPLES"):
            reply_syntax_error(call.reply)
            return
        if not parse_integer(call.args[4], &samples):
            reply_not_integer(call.reply)
            return
        if samples < 0:
            reply_syntax_error(call.reply)
            return
    kind = op_type(store.keyspace, call.args[2])
    if kind < 0:
        reply_status(call.reply, kind)
        return
    if kind == Kind.KIND_NONE:
        reply_null(call.reply)
        return
    bytes_used = stored_key_bytes(store, call.args[2], kind, samples)
    if bytes_used < 0:
        reply_status(call.reply, <int>bytes_used)
    else:
        reply_integer(call.reply, bytes_used)


cdef void run_object_idletime(Store store, Call* call) noexcept nogil:
    cdef uint64_t newest
    cdef int kind = op_type(store.keyspace, call.args[2])
    if kind < 0:
        reply_status(call.reply, kind)
        return
    if kind == Kind.KIND_NONE:
        reply_null(call.reply)
        return
    newest = head_written_at(&store.keyspace.head)
    if call.memory != NULL:
        if (<MemoryLimits>call.memory).frequency(call.args[2]) >= 0:
            reply_error(
                call.reply,
                b"ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when switching "
                b"between policies at runtime LRU and LFU data will take some time to adjust.",
            )
            return
        newest = max(newest, (<MemoryLimits>call.memory).last_use(call.args[2]))
    # A timestamp is milliseconds and a 16-bit counter.
    reply_integer(call.reply, max(store.clock.now_ms() - <int64_t>(newest >> 16), 0) // 1000)


cdef void run_ping(Store store, Call* call) noexcept nogil:
    if call.count == 1:
        reply_raw(call.reply, b"+PONG\r\n", 7)
    elif call.count == 2:
        reply_bulk(call.reply, call.args[1])
    else:
        reply_wrong_arity(call.reply, b"ping")


cdef void run_echo(Store store, Call* call) noexcept nogil:
    reply_bulk(call.reply, call.args[1])


cdef void run_deadline(Store store, Call* call) noexcept nogil:
    cdef int64_t milliseconds = 0
    cdef bint each = call.count == 3 and is_word(call.args[2], b"EACH")
    if call.count > 3 or (call.count == 3 and not each):
        reply_error(call.reply, b"ERR syntax error: EW.DEADLINE milliseconds [EACH]")
    elif not parse_integer(call.args[1], &milliseconds):
        reply_not_integer(call.reply)
    elif milliseconds < 1 - each or milliseconds > DEADLINE_MS_MAX:
        reply_error(call.reply, b"ERR deadline out of range: from 1 to 3600000 milliseconds (0 EACH: as long as any)")
    else:
        call.limit_ns = milliseconds * 1000000
        call.limits_all = each
        reply_ok(call.reply)
