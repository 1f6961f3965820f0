"""TTLs, deletes and float increments of hash fields."""

from libc.math cimport isfinite
from libc.stdint cimport INT32_MAX, int64_t, uint64_t

from everwrite.crdt.last_updates cimport ForgottenUpdates
from everwrite.crdt.state cimport IF_GREATER, IF_LESS, KIND_FIELD_TTL, KIND_MAP, MAX_KEY, head_find
from everwrite.keys.collections cimport op_map_get, op_map_set, op_remove_elements
from everwrite.types.hashes.field_ttls cimport op_field_deadline, op_field_expire_at
from everwrite.types.strings.float_increments cimport FloatText, op_map_increment_float, parse_long_double
from everwrite.replica.store cimport Store
from everwrite.server.commands.types.strings.string_commands cimport (
    UNIT_EX, UNIT_EXAT, UNIT_PX, reply_float_sum, reply_invalid_expiry, time_unit,
)
from everwrite.server.commands.resp.dispatch cimport Call, note_lookup, reply_value
from everwrite.server.commands.resp.replies cimport (
    is_word, reply_count, reply_error_about, reply_status, reply_wrong_arity,
)
from everwrite.server.commands.resp.resp cimport reply_array, reply_error, reply_integer
from everwrite.server.commands.resp.values cimport integer_argument, reply_not_float
from everwrite.util.coding cimport Slice
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status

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


cdef void _note_field_removal(Store store, Slice key, uint64_t before) noexcept nogil:
    """In a hash with field TTLs a client's removal looks like the node's own, so an import's guard needs a note."""
    cdef uint64_t timestamp = store.keyspace.last_timestamp()
    if timestamp != before and head_find(&store.keyspace.head, KIND_FIELD_TTL) != NULL:
        (<ForgottenUpdates>store.maintenance.forgotten).note(key, timestamp)


cdef int _remove_fields(Store store, Slice key, const Slice* fields, size_t count, int64_t* removed) noexcept nogil:
    cdef uint64_t before = store.keyspace.last_timestamp()
    cdef int status = op_remove_elements(store.keyspace, key, KIND_MAP, fields, count, removed)
    _note_field_removal(store, key, before)
    return status


cdef int _persist_field(Store store, Slice key, Slice field) noexcept nogil:
    cdef uint64_t before = store.keyspace.last_timestamp()
    cdef int status = op_field_expire_at(store.keyspace, key, field, 0)
    _note_field_removal(store, key, before)
    return status


cdef void run_hdel(Store store, Call* call) noexcept nogil:
    cdef int64_t removed = 0
    cdef int status = _remove_fields(store, call.args[1], call.args + 2, call.count - 2, &removed)
    reply_count(call.reply, status, removed)


cdef void run_hincrbyfloat(Store store, Call* call) noexcept nogil:
    cdef FloatText result
    cdef long double amount = 0
    cdef int status
    if not parse_long_double(call.args[3], &amount):
        reply_not_float(call.reply)
    elif not isfinite(amount):
        reply_error(call.reply, b"ERR value is NaN or Infinity")
    else:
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


cdef bint _field_expiry(Call* call, Slice text, int64_t scale, int64_t base, int64_t* expiry) noexcept nogil:
    """Read a time in units of `scale` ms since `base`, as Unix ms. False: the error was replied."""
    if not integer_argument(call.reply, text, expiry):
        return False
    if expiry[0] < 0:
        reply_error(call.reply, b"ERR invalid expire time, must be >= 0")
        return False
    if expiry[0] > (FIELD_EXPIRY_MS_MAX - base) // scale:
        reply_invalid_expiry(call)
        return False
    expiry[0] = base + expiry[0] * scale
    return True


cdef void _expire_fields(Store store, Call* call, int64_t scale, bint relative) noexcept nogil:
    cdef int64_t now = store.clock.now_ms()
    cdef int64_t deadline = 0, current = 0, removed = 0
    cdef int condition = _condition(call.args[3])
    # Of two concurrent NX the longer TTL wins, which is right also if a GT has followed.
    cdef int bound = IF_GREATER if condition in (IF_LATER, IF_NONE) else IF_LESS if condition == IF_EARLIER else 0
    cdef size_t first = 5 if condition == ALWAYS else 6
    cdef size_t mark = call.reply.out.size
    cdef size_t i
    cdef int status, outcome
    if _begin(store, call) < 0 or not _field_expiry(call, call.args[2], scale, now if relative else 0, &deadline):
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
            status = _remove_fields(store, call.args[1], &call.args[i], 1, &removed)
            outcome = DELETED
        else:
            status = op_field_expire_at(store.keyspace, call.args[1], call.args[i], deadline, bound)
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
            status = _persist_field(store, call.args[1], call.args[i])
        if status < 0:
            _fail(call, mark, status)
            return
        reply_integer(call.reply, CHANGED if deadline else (NO_TTL if status else NO_FIELD))


# ---- values and TTLs in one command ----


cdef enum TtlChange:
    TTL_DEFAULT = 0             # HGETEX keeps the TTL, and HSETEX removes it
    TTL_OPPOSITE = 1            # PERSIST of HGETEX, or KEEPTTL of HSETEX
    TTL_SET = 2
    TTL_OVER = 3                # the time has passed, so the field is deleted


cdef struct FieldOptions:
    int ttl                     # a TtlChange
    int64_t expiry_ms           # Unix; 0 unless a time is given
    int fields_exist            # ALWAYS, or IF_NONE for FNX and IF_ANY for FXX
    int key_exists              # the same for Valkey's NX and XX
    const Slice* fields         # for HSETEX, each with its value
    int64_t count


cdef bint _refuse_option(Call* call, const char* error) noexcept nogil:
    reply_error(call.reply, error)
    return False


cdef bint _ttl_option(Store store, Call* call, size_t at, bint sets, FieldOptions* options) noexcept nogil:
    cdef int unit = time_unit(call.args[at])
    cdef int64_t now = store.clock.now_ms(), scale = 1000 if unit == UNIT_EX or unit == UNIT_EXAT else 1
    cdef int64_t base = now if unit == UNIT_EX or unit == UNIT_PX else 0
    if options.ttl != TTL_DEFAULT and sets:
        return _refuse_option(call, b"ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified")
    if options.ttl != TTL_DEFAULT:
        return _refuse_option(call, b"ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified")
    options.ttl = TTL_OPPOSITE
    if not unit:
        return True
    if at + 1 == call.count:
        return _refuse_option(call, b"ERR missing expire time")
    if not _field_expiry(call, call.args[at + 1], scale, base, &options.expiry_ms):
        return False
    options.ttl = TTL_SET if options.expiry_ms > now else TTL_OVER
    return True


cdef bint _field_options(Store store, Call* call, bint sets, FieldOptions* options) noexcept nogil:
    """Read the arguments of HSETEX (`sets`) or HGETEX, in any order. False: the error was replied."""
    cdef size_t at = 2, step = 2 if sets else 1
    cdef Slice word
    options[0] = FieldOptions(TTL_DEFAULT, 0, ALWAYS, ALWAYS, NULL, 0)
    while at < call.count:
        word = call.args[at]
        if is_word(word, b"FIELDS"):
            if options.fields != NULL:
                return _refuse_option(call, b"ERR FIELDS keyword specified multiple times")
            if at + 1 == call.count:
                reply_wrong_arity(call.reply, call.command.text)
                return False
            if not parse_integer(call.args[at + 1], &options.count) or not 0 < options.count <= INT32_MAX:
                return _refuse_option(call, b"ERR invalid number of fields")
            if <size_t>options.count * step > call.count - at - 2:
                return _refuse_option(call, b"ERR wrong number of arguments")
            options.fields = call.args + at + 2
            at += 1 + options.count * step
        elif time_unit(word) or (is_word(word, b"KEEPTTL") if sets else is_word(word, b"PERSIST")):
            if not _ttl_option(store, call, at, sets, options):
                return False
            at += options.ttl != TTL_OPPOSITE
        elif sets and (is_word(word, b"FNX") or is_word(word, b"FXX")):
            if options.fields_exist != ALWAYS:
                return _refuse_option(call, b"ERR Only one of FXX or FNX arguments can be specified")
            options.fields_exist = IF_NONE if is_word(word, b"FNX") else IF_ANY
        elif sets and (is_word(word, b"NX") or is_word(word, b"XX")):
            if options.key_exists != ALWAYS:
                return _refuse_option(call, b"ERR Only one of XX or NX arguments can be specified")
            options.key_exists = _condition(word)
        else:
            reply_error_about(call.reply, b"ERR unknown argument: ", word, b"")
            return False
        at += 1
    return options.fields != NULL or _refuse_option(call, b"ERR missing FIELDS argument")


cdef int _apply_ttl(Store store, Slice key, const Slice* field, int ttl, int64_t expiry_ms) noexcept nogil:
    cdef int64_t removed = 0
    if ttl == TTL_OVER:
        return _remove_fields(store, key, field, 1, &removed)
    if expiry_ms == 0:
        return _persist_field(store, key, field[0])
    return op_field_expire_at(store.keyspace, key, field[0], expiry_ms)


cdef void _get_and_expire(Store store, Call* call, size_t mark, const FieldOptions* options) noexcept nogil:
    """Reply with the values, behind the array's header at `mark`."""
    cdef Slice value
    cdef int64_t i
    cdef int status
    for i in range(options.count):
        status = op_map_get(store.keyspace, call.args[1], options.fields[i], &value)
        if status >= 0:
            reply_value(call, status, value)
        if call.reply.failed:
            return
        if status > 0 and options.ttl != TTL_DEFAULT:
            status = _apply_ttl(store, call.args[1], options.fields + i, options.ttl, options.expiry_ms)
        if status < 0:
            _fail(call, mark, status)
            return


cdef void run_hgetex(Store store, Call* call) noexcept nogil:
    cdef FieldOptions options
    cdef size_t mark = call.reply.out.size
    if _begin(store, call) >= 0 and _field_options(store, call, False, &options):
        reply_array(call.reply, options.count)
        _get_and_expire(store, call, mark, &options)


cdef void run_hgetdel(Store store, Call* call) noexcept nogil:
    cdef FieldOptions options = FieldOptions(TTL_OVER, 0, ALWAYS, ALWAYS, call.args + 4, call.count - 4)
    cdef size_t mark = call.reply.out.size
    if _begin(store, call) >= 0 and _field_list(call, 2, b"ERR Number of fields must be a positive integer"):
        _get_and_expire(store, call, mark, &options)


cdef int _may_set_fields(Store store, Call* call, const FieldOptions* options) noexcept nogil:
    """1, 0 if a condition fails, or an error."""
    cdef Slice value
    cdef int64_t i
    cdef int status = store.keyspace.begin_as(call.args[1], KIND_MAP)
    if status < 0 or not _is_met(options.key_exists, status, 0):
        return min(status, 0)
    for i in range(options.count):
        # Checked before the first write, so that an enclosing transaction need not be aborted.
        if options.fields[2 * i].size > <size_t>MAX_KEY:
            return Status.ERR_TOO_LARGE
        if options.fields_exist != ALWAYS:
            status = op_map_get(store.keyspace, call.args[1], options.fields[2 * i], &value)
            if status < 0 or not _is_met(options.fields_exist, status, 0):
                return min(status, 0)
    return 1


cdef void run_hsetex(Store store, Call* call) noexcept nogil:
    cdef FieldOptions options
    cdef const Slice* pair
    cdef int64_t i, added = 0
    if not _field_options(store, call, True, &options):
        return
    cdef int status = _may_set_fields(store, call, &options)
    if status <= 0:
        reply_count(call.reply, status, 0)
        return
    for i in range(options.count):
        pair = options.fields + 2 * i
        if options.ttl == TTL_OPPOSITE:
            status = op_field_deadline(store.keyspace, call.args[1], pair[0], &options.expiry_ms)
        if status >= 0:
            status = op_map_set(store.keyspace, call.args[1], pair, 1, &added)
        if status >= 0 and (options.expiry_ms or options.ttl == TTL_OVER):
            status = _apply_ttl(store, call.args[1], pair, options.ttl, options.expiry_ms)
        if status < 0:
            _fail(call, call.reply.out.size, status)
            return
    reply_integer(call.reply, 1)
