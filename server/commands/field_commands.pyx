"""TTLs and float increments of hash fields."""

from libc.math cimport isfinite
from libc.stdint cimport int64_t

from everwrite.crdt.state cimport KIND_MAP
from everwrite.keys.collections cimport op_remove_elements
from everwrite.keys.field_ttls cimport op_field_deadline, op_field_expire_at
from everwrite.keys.float_increments cimport FloatText, op_map_increment_float, parse_long_double
from everwrite.replica.store cimport Store
from everwrite.server.commands.string_commands cimport reply_float_sum, reply_invalid_expiry
from everwrite.server.redis.dispatch cimport Call, note_lookup, require_types
from everwrite.server.redis.replies cimport is_word, reply_status
from everwrite.server.redis.resp cimport reply_array, reply_error, reply_integer
from everwrite.server.redis.values cimport integer_argument, reply_not_float
from everwrite.util.coding cimport Slice
from everwrite.util.decimals cimport parse_integer

cdef int64_t FIELD_EXPIRY_MS_MAX = (<int64_t>1 << 46) - 1     # as in Redis


# What is answered for each field.
cdef enum:
    NO_FIELD = -2
    NO_TTL = -1
    NOT_MET = 0
    CHANGED = 1
    DELETED = 2


cdef enum Condition:
    ALWAYS = 0
    IF_NONE = 1
    IF_ANY = 2
    IF_LATER = 3
    IF_EARLIER = 4


cdef void run_hincrbyfloat(Store store, Call* call) noexcept nogil:
    cdef FloatText result
    cdef long double amount = 0
    cdef int status
    if not parse_long_double(call.args[3], &amount):
        reply_not_float(call.reply)
    elif not isfinite(amount):
        reply_error(call.reply, b"ERR value is NaN or Infinity")
    elif require_types(call):
        status = op_map_increment_float(store.keyspace, call.args[1], call.args[2], amount, &result)
        reply_float_sum(call, status, &result, b"ERR hash value is not a float")


cdef int _begin(Store store, Call* call) noexcept nogil:
    """Whether the hash exists. A negative result has been replied."""
    cdef int kind = store.keyspace.begin_as(call.args[1], KIND_MAP)
    if kind < 0:
        reply_status(call.reply, kind)
    return min(kind, 1)


cdef bint _field_list(Call* call, size_t at, const char* not_positive) noexcept nogil:
    """Check `FIELDS numfields field...` from args[at] on, and begin the reply. False: the error was replied."""
    cdef int64_t count = 0
    if not is_word(call.args[at], b"FIELDS"):
        reply_error(call.reply, b"ERR Mandatory argument FIELDS is missing or not at the right position")
    elif not parse_integer(call.args[at + 1], &count) or count < 1:
        reply_error(call.reply, not_positive)
    elif <size_t>count != call.count - at - 2:
        reply_error(call.reply, b"ERR The `numfields` parameter must match the number of arguments")
    else:
        reply_array(call.reply, count)
        return True
    return False


cdef void _fail(Call* call, size_t mark, int status) noexcept nogil:
    call.reply.out.size = mark
    call.aborted = call.command.atomic
    reply_status(call.reply, status)


cdef int _condition(Slice word) noexcept nogil:
    if is_word(word, b"NX"):
        return IF_NONE
    if is_word(word, b"XX"):
        return IF_ANY
    if is_word(word, b"GT"):
        return IF_LATER
    return IF_EARLIER if is_word(word, b"LT") else ALWAYS


cdef bint _is_met(int condition, int64_t current, int64_t deadline) noexcept nogil:
    """A field without a TTL (`current` 0) counts as expiring never."""
    if condition == IF_NONE or condition == IF_ANY:
        return (current != 0) == (condition == IF_ANY)
    if condition == IF_LATER:
        return 0 < current < deadline
    return condition == ALWAYS or current == 0 or deadline < current


cdef void _expire_fields(Store store, Call* call, int64_t scale, bint relative) noexcept nogil:
    cdef int64_t now = store.clock.now_ms()
    cdef int64_t base = now if relative else 0
    cdef int64_t deadline = 0, current = 0, removed = 0
    cdef int condition = _condition(call.args[3])
    cdef size_t first = 5 if condition == ALWAYS else 6
    cdef size_t mark = call.reply.out.size
    cdef size_t i
    cdef int status, outcome
    if _begin(store, call) < 0 or not integer_argument(call.reply, call.args[2], &deadline):
        return
    if deadline < 0:
        reply_error(call.reply, b"ERR invalid expire time, must be >= 0")
        return
    if deadline > (FIELD_EXPIRY_MS_MAX - base) // scale:
        reply_invalid_expiry(call)
        return
    deadline = base + deadline * scale
    if not require_types(call):
        return
    if not _field_list(call, first - 2, b"ERR Parameter `numFields` should be greater than 0"):
        return
    for i in range(first, call.count):
        status = op_field_deadline(store.keyspace, call.args[1], call.args[i], &current)
        if status <= 0:
            outcome = NO_FIELD
        elif not _is_met(condition, current, deadline):
            outcome = NOT_MET
        elif deadline <= now:
            status = op_remove_elements(store.keyspace, call.args[1], KIND_MAP, &call.args[i], 1, &removed)
            outcome = DELETED
        else:
            status = op_field_expire_at(store.keyspace, call.args[1], call.args[i], deadline)
            outcome = CHANGED
        if status < 0:
            _fail(call, mark, status)
            return
        reply_integer(call.reply, outcome)


cdef void run_hexpire(Store store, Call* call) noexcept nogil:
    _expire_fields(store, call, 1000, True)


cdef void run_hpexpire(Store store, Call* call) noexcept nogil:
    _expire_fields(store, call, 1, True)


cdef void run_hexpireat(Store store, Call* call) noexcept nogil:
    _expire_fields(store, call, 1000, False)


cdef void run_hpexpireat(Store store, Call* call) noexcept nogil:
    _expire_fields(store, call, 1, False)


cdef void _show_ttls(Store store, Call* call, int64_t scale, bint relative) noexcept nogil:
    cdef int64_t base = store.clock.now_ms() if relative else 0
    cdef int64_t deadline = 0
    cdef size_t mark = call.reply.out.size
    cdef size_t i
    cdef int status = _begin(store, call)
    if status < 0 or not _field_list(call, 2, b"ERR Number of fields must be a positive integer"):
        return
    note_lookup(call, status)
    for i in range(4, call.count):
        status = op_field_deadline(store.keyspace, call.args[1], call.args[i], &deadline)
        if status < 0:
            _fail(call, mark, status)
            return
        if deadline > base:
            reply_integer(call.reply, (deadline - base - 1) // scale + 1)
        else:
            reply_integer(call.reply, NO_TTL if status and not deadline else NO_FIELD)


cdef void run_httl(Store store, Call* call) noexcept nogil:
    _show_ttls(store, call, 1000, True)


cdef void run_hpttl(Store store, Call* call) noexcept nogil:
    _show_ttls(store, call, 1, True)


cdef void run_hexpiretime(Store store, Call* call) noexcept nogil:
    _show_ttls(store, call, 1000, False)


cdef void run_hpexpiretime(Store store, Call* call) noexcept nogil:
    _show_ttls(store, call, 1, False)


cdef void run_hpersist(Store store, Call* call) noexcept nogil:
    cdef int64_t deadline = 0
    cdef size_t mark = call.reply.out.size
    cdef size_t i
    cdef int status
    if _begin(store, call) < 0 or not _field_list(call, 2, b"ERR Number of fields must be a positive integer"):
        return
    for i in range(4, call.count):
        status = op_field_deadline(store.keyspace, call.args[1], call.args[i], &deadline)
        if deadline > 0:
            status = op_field_expire_at(store.keyspace, call.args[1], call.args[i], 0)
        if status < 0:
            _fail(call, mark, status)
            return
        reply_integer(call.reply, CHANGED if deadline else (NO_TTL if status else NO_FIELD))
