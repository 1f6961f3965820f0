"""Commands on strings and counters: arguments in, store operations, replies in Redis's shapes."""

from cpython.buffer cimport PyBUF_READ
from cpython.memoryview cimport PyMemoryView_FromMemory
from libc.stdint cimport INT32_MAX, INT64_MAX, INT64_MIN, int64_t, uint8_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport strlen

from everwrite.crdt.change cimport Patch
from everwrite.crdt.state cimport KIND_BOUNDED, MAX_VALUE
from everwrite.keys.atomic cimport atomic_begin, atomic_finish
from everwrite.types.strings.bit_writes cimport (
    BIT_WRITE_BYTES_MAX, op_bits_begin, op_write_bits, read_bits, size_with_bits, takes_bit_writes,
)
from everwrite.types.strings.edits cimport Edit, op_edit_begin, op_edit_end
from everwrite.types.strings.float_increments cimport FloatText, op_increment_float, parse_long_double
from everwrite.keys.generic cimport op_delete, op_expire_at, op_persist, op_type
from everwrite.keys.keyspace cimport SetFlag
from everwrite.types.strings.strings cimport op_get, op_increment, op_set
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.key_commands cimport delete_unseen
from everwrite.server.commands.types.bounded_counters.bounded_commands cimport add_to_bounded
from everwrite.server.commands.handlers.reply_sizes cimport measure_reply
from everwrite.server.commands.resp.dispatch cimport Call, note_lookup, reply_value
from everwrite.server.commands.resp.replies cimport (
    is_word, reply_count, reply_error_about, reply_not_integer, reply_status, reply_syntax_error, reply_wrong_arity,
)
from everwrite.server.commands.resp.resp cimport (
    reply_array, reply_bulk, reply_error, reply_integer, reply_null, reply_ok,
)
from everwrite.server.commands.resp.values cimport integer_argument
from everwrite.util.coding cimport Slice, buffer_reserve, empty_slice, slice_equal, slice_of
from everwrite.util.decimals cimport parse_integer, write_decimal
from everwrite.util.status cimport Status

from xxhash import xxh3_64_intdigest


cdef enum:
    HEX_DIGEST_BYTES = 16


cdef enum Comparison:
    COMPARE_NOTHING = 0
    COMPARE_EQUAL = 1
    COMPARE_NOT_EQUAL = 2
    COMPARE_DIGEST_EQUAL = 3
    COMPARE_DIGEST_NOT_EQUAL = 4


cdef struct SetOptions:
    int flags               # of SetFlag
    int64_t deadline_ms     # Unix ms, 0: none
    int comparison          # of the current value with `operand`
    Slice operand


cdef void run_get(Store store, Call* call) noexcept nogil:
    cdef Slice value
    cdef uint8_t text[24]
    cdef int found = op_get(store.keyspace, call.args[1], &value)
    if found == Status.ERR_WRONG_TYPE and op_type(store.keyspace, call.args[1]) == KIND_BOUNDED:
        found = store.bounded_counters.read(call.args[1])
        if found > 0:
            value = slice_of(text, write_decimal(text, store.bounded_counters.value()))
            found = 1
    reply_value(call, found, value)


cdef bint expiry_argument(Store store, Slice text, int unit, Call* call, int64_t* deadline) noexcept nogil:
    cdef int64_t scale = 1000 if unit == UNIT_EX or unit == UNIT_EXAT else 1
    cdef int64_t base = store.clock.now_ms() if unit == UNIT_EX or unit == UNIT_PX else 0
    cdef int64_t value = 0
    if not integer_argument(call.reply, text, &value):
        return False
    if not 0 < value <= (INT64_MAX - base) // scale:
        reply_invalid_expiry(call)
        return False
    deadline[0] = base + value * scale
    return True


cdef int time_unit(Slice word) noexcept nogil:
    if is_word(word, b"EX"):
        return UNIT_EX
    if is_word(word, b"PX"):
        return UNIT_PX
    if is_word(word, b"EXAT"):
        return UNIT_EXAT
    return UNIT_PXAT if is_word(word, b"PXAT") else UNIT_NONE


cdef void reply_invalid_expiry(Call* call) noexcept nogil:
    reply_error_about(
        call.reply, b"ERR invalid expire time in '", slice_of(call.command.text, strlen(call.command.text)),
        b"' command",
    )


cdef int _comparison(Slice word) noexcept nogil:
    if is_word(word, b"IFEQ"):
        return COMPARE_EQUAL
    if is_word(word, b"IFNE"):
        return COMPARE_NOT_EQUAL
    if is_word(word, b"IFDEQ"):
        return COMPARE_DIGEST_EQUAL
    return COMPARE_DIGEST_NOT_EQUAL if is_word(word, b"IFDNE") else COMPARE_NOTHING


cdef bint _set_options(Store store, Call* call, size_t i, bint one_key, SetOptions* options) noexcept nogil:
    """Read the options of SET or MSETEX from args[i] on. False: the error was replied."""
    cdef int unit = UNIT_NONE
    cdef size_t time_at = 0
    cdef Slice word
    options.flags = 0
    options.deadline_ms = 0
    options.comparison = COMPARE_NOTHING
    while i < call.count:
        word = call.args[i]
        if is_word(word, b"NX") and not options.flags & SetFlag.SET_XX and not options.comparison:
            options.flags |= SetFlag.SET_NX
        elif is_word(word, b"XX") and not options.flags & SetFlag.SET_NX and not options.comparison:
            options.flags |= SetFlag.SET_XX
        elif (
            one_key
            and _comparison(word)
            and options.comparison in (COMPARE_NOTHING, _comparison(word))
            and not options.flags & (SetFlag.SET_NX | SetFlag.SET_XX)
            and i + 1 < call.count
        ):
            i += 1
            options.comparison, options.operand = _comparison(word), call.args[i]
        elif one_key and is_word(word, b"GET"):
            options.flags |= SetFlag.SET_WANT_OLD
        elif is_word(word, b"KEEPTTL") and not unit:
            options.flags |= SetFlag.SET_KEEPTTL
        elif time_unit(word) and unit in (UNIT_NONE, time_unit(word)) and i + 1 < call.count and not (
            options.flags & SetFlag.SET_KEEPTTL
        ):
            unit = time_unit(word)
            i += 1
            time_at = i
        else:
            reply_syntax_error(call.reply)
            return False
        i += 1
    # The time is looked at last: a syntax error anywhere goes before it.
    return not unit or expiry_argument(store, call.args[time_at], unit, call, &options.deadline_ms)


cdef bint _format_digest(Call* call, Slice value, const char* pattern, char* digest) noexcept with gil:
    """Write the XXH3 hash of `value` in hexadecimal, with a terminator. False: an error was replied."""
    try:
        view = PyMemoryView_FromMemory(<char*>value.data, value.size, PyBUF_READ) if value.size else b""
        snprintf(digest, HEX_DIGEST_BYTES + 1, pattern, <unsigned long long>xxh3_64_intdigest(view))
    except MemoryError:
        reply_status(call.reply, Status.ERR_MEMORY)
        return False
    return True


cdef int _meets_condition(Call* call, Slice value, int comparison, Slice operand) noexcept nogil:
    """Whether a value passes a `Comparison`: 1 or 0, or -1 if the error was replied."""
    cdef char digest[HEX_DIGEST_BYTES + 1]
    if comparison in (COMPARE_EQUAL, COMPARE_NOT_EQUAL):
        return slice_equal(value, operand) == (comparison == COMPARE_EQUAL)
    if comparison == COMPARE_NOTHING:
        reply_error(call.reply, b"ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")
    elif operand.size != HEX_DIGEST_BYTES:
        reply_error(call.reply, b"ERR must be exactly 16 hexadecimal characters")
    elif _format_digest(call, value, b"%016llX", digest):
        return is_word(operand, digest) == (comparison == COMPARE_DIGEST_EQUAL)
    return -1


cdef bint _holds_expected(Store store, Call* call, const SetOptions* options) noexcept nogil:
    """Whether the key holds what SET was told to replace. False: that was replied."""
    cdef Slice value
    cdef int found = op_get(store.keyspace, call.args[1], &value)
    cdef int met = found == 0 and options.comparison in (COMPARE_NOT_EQUAL, COMPARE_DIGEST_NOT_EQUAL)
    if found > 0:
        met = _meets_condition(call, value, options.comparison, options.operand)
    if met:
        return met > 0
    if found < 0:
        reply_status(call.reply, found)
    elif found and options.flags & SetFlag.SET_WANT_OLD:
        reply_bulk(call.reply, value)
    else:
        reply_null(call.reply)
    return False


cdef void run_set(Store store, Call* call) noexcept nogil:
    cdef SetOptions options
    cdef Slice old
    cdef bint found = False
    cdef int written
    if call.count == 3:
        written = op_set(store.keyspace, call.args[1], call.args[2], 0, 0, &old, &found)
        if written < 0:
            reply_status(call.reply, written)
        else:
            reply_ok(call.reply)
        return
    if not _set_options(store, call, 3, True, &options):
        return
    if options.comparison and not _holds_expected(store, call, &options):
        return
    written = op_set(store.keyspace, call.args[1], call.args[2], options.flags, options.deadline_ms, &old, &found)
    if written < 0:
        reply_status(call.reply, written)
    elif options.flags & SetFlag.SET_WANT_OLD and found:
        reply_bulk(call.reply, old)
    elif options.flags & SetFlag.SET_WANT_OLD or written == 0:
        reply_null(call.reply)
    else:
        reply_ok(call.reply)


cdef void run_setnx(Store store, Call* call) noexcept nogil:
    cdef int written = op_set(store.keyspace, call.args[1], call.args[2], SetFlag.SET_NX, 0, NULL, NULL)
    reply_count(call.reply, written, written)


cdef void _set_expiring(Store store, Call* call, int unit) noexcept nogil:
    cdef int64_t deadline = 0
    cdef int status
    if not expiry_argument(store, call.args[2], unit, call, &deadline):
        return
    status = op_set(store.keyspace, call.args[1], call.args[3], 0, deadline, NULL, NULL)
    if status < 0:
        reply_status(call.reply, status)
    else:
        reply_ok(call.reply)


cdef void run_setex(Store store, Call* call) noexcept nogil:
    _set_expiring(store, call, UNIT_EX)


cdef void run_psetex(Store store, Call* call) noexcept nogil:
    _set_expiring(store, call, UNIT_PX)


cdef void run_getset(Store store, Call* call) noexcept nogil:
    cdef Slice old = empty_slice()
    cdef bint found = False
    cdef int status = op_set(store.keyspace, call.args[1], call.args[2], SetFlag.SET_WANT_OLD, 0, &old, &found)
    reply_value(call, status if status < 0 else found, old)


cdef void run_getex(Store store, Call* call) noexcept nogil:
    cdef Slice value
    cdef size_t mark = call.reply.out.size
    cdef size_t i = 2
    cdef int64_t deadline = 0
    cdef bint persists = False
    cdef int unit = UNIT_NONE
    cdef int status
    while i < call.count:
        if is_word(call.args[i], b"PERSIST") and not unit:
            persists = True
        elif time_unit(call.args[i]) and unit in (UNIT_NONE, time_unit(call.args[i])) and i + 1 < call.count and (
            not persists
        ):
            unit = time_unit(call.args[i])
            i += 1
        else:
            reply_syntax_error(call.reply)
            return
        i += 1
    status = op_get(store.keyspace, call.args[1], &value)
    if status > 0 and unit and not expiry_argument(store, call.args[call.count - 1], unit, call, &deadline):
        return
    reply_value(call, status, value)
    if status <= 0 or call.reply.failed or call.count == 2:
        return
    if persists:
        status = op_persist(store.keyspace, call.args[1])
    else:
        status = op_expire_at(store.keyspace, call.args[1], deadline)
    if status < 0:
        call.reply.out.size = mark
        reply_status(call.reply, status)


cdef void run_mget(Store store, Call* call) noexcept nogil:
    cdef size_t i
    cdef int found
    cdef size_t mark = call.reply.out.size
    cdef Slice value
    cdef bint measured = False
    reply_array(call.reply, <int64_t>call.count - 1)
    for i in range(1, call.count):
        found = op_get(store.keyspace, call.args[i], &value)
        if found == Status.ERR_WRONG_TYPE:
            # Like in Redis, another type counts as absent here.
            found = 0
        if found < 0:
            call.reply.out.size = mark
        reply_value(call, found, value)
        measured = measured or measure_reply(store, call, mark, i, call.count - 1)
        if found < 0 or call.reply.failed:
            return


cdef void run_mset(Store store, Call* call) noexcept nogil:
    cdef size_t i
    cdef int status = Status.OK
    cdef Slice old
    cdef bint found = False, alone = not store.keyspace.atomic
    if call.count % 2 == 0:
        reply_error(call.reply, b"ERR wrong number of arguments for 'mset' command")
        return
    if alone:
        status = atomic_begin(store.keyspace)
        store.log.values_stay = True
    for i in range(1, call.count, 2):
        if status >= 0:
            status = op_set(store.keyspace, call.args[i], call.args[i + 1], 0, 0, &old, &found)
    if alone:
        status = atomic_finish(store.keyspace, status)
    elif status < 0:
        call.aborted = True
    if status < 0:
        reply_status(call.reply, status)
    else:
        reply_ok(call.reply)


cdef void _set_all(Store store, Call* call, const Slice* pairs, size_t count, int flags, int64_t expiry) noexcept nogil:
    """Set `count` keys if every one of them meets SET_NX or SET_XX, and reply 1 or 0."""
    cdef size_t i
    cdef int status = 0
    for i in range(count if flags & (SetFlag.SET_NX | SetFlag.SET_XX) else 0):
        status = op_type(store.keyspace, pairs[2 * i])
        if status < 0 or flags & (SetFlag.SET_NX if status else SetFlag.SET_XX):
            reply_count(call.reply, status, 0)
            return
    for i in range(count):
        status = op_set(store.keyspace, pairs[2 * i], pairs[2 * i + 1], flags & SetFlag.SET_KEEPTTL, expiry, NULL, NULL)
        if status < 0:
            call.aborted = True
            break
    reply_count(call.reply, status, 1)


cdef void run_msetnx(Store store, Call* call) noexcept nogil:
    if call.count % 2 == 0:
        reply_wrong_arity(call.reply, b"msetnx")
    else:
        _set_all(store, call, call.args + 1, call.count // 2, SetFlag.SET_NX, 0)


cdef void run_msetex(Store store, Call* call) noexcept nogil:
    cdef SetOptions options
    cdef int64_t count = 0
    if not parse_integer(call.args[1], &count) or not 0 < count <= INT32_MAX:
        reply_error(call.reply, b"ERR invalid numkeys value")
    elif <size_t>count > (call.count - 2) // 2:
        reply_error(call.reply, b"ERR wrong number of key-value pairs")
    elif _set_options(store, call, 2 + 2 * count, False, &options):
        _set_all(store, call, call.args + 2, count, options.flags, options.deadline_ms)


cdef void run_getdel(Store store, Call* call) noexcept nogil:
    cdef Slice value
    cdef size_t mark = call.reply.out.size
    cdef int status = op_get(store.keyspace, call.args[1], &value)
    # The value goes first: it lives until the next operation only.
    reply_value(call, status, value)
    # Under another policy, a value that has not arrived is left for the next GETDEL.
    if status < 0 or call.reply.failed or not (status or store.keyspace.delete_wins(call.args[1])):
        return
    status = op_delete(store.keyspace, call.args[1]) or delete_unseen(store, call, call.args[1])
    if status < 0:
        call.reply.out.size = mark
        reply_status(call.reply, status)


cdef void run_delifeq(Store store, Call* call) noexcept nogil:
    cdef Slice value
    cdef int status = op_get(store.keyspace, call.args[1], &value)
    if status > 0:
        status = op_delete(store.keyspace, call.args[1]) if slice_equal(value, call.args[2]) else 0
    reply_count(call.reply, status, status)


cdef void run_delex(Store store, Call* call) noexcept nogil:
    cdef Slice value
    cdef int status = 1
    if call.count != 2 and call.count != 4:
        reply_wrong_arity(call.reply, b"delex")
        return
    if call.count == 4:
        status = op_get(store.keyspace, call.args[1], &value)
        if status == Status.ERR_WRONG_TYPE:
            reply_error(call.reply, b"ERR Key should be of string type if conditions are specified")
            return
        if status > 0:
            status = _meets_condition(call, value, _comparison(call.args[2]), call.args[3])
            if status < 0:
                return
    if status > 0:
        status = op_delete(store.keyspace, call.args[1]) or delete_unseen(store, call, call.args[1])
    reply_count(call.reply, status, status)


cdef void run_digest(Store store, Call* call) noexcept nogil:
    cdef Slice value
    cdef char digest[HEX_DIGEST_BYTES + 1]
    cdef int found = op_get(store.keyspace, call.args[1], &value)
    if found <= 0 or _format_digest(call, value, b"%016llx", digest):
        reply_value(call, found, slice_of(digest, HEX_DIGEST_BYTES))


cdef void run_strlen(Store store, Call* call) noexcept nogil:
    cdef Slice value
    cdef int64_t size
    if read_base(store, call, &value) >= 0:
        size = size_with_bits(store.keyspace, value)
        reply_count(call.reply, <int>size, size)


cdef void _increment(Store store, Call* call, int64_t amount) noexcept nogil:
    cdef int64_t result = 0
    cdef int status = op_increment(store.keyspace, call.args[1], amount, &result)
    if status == Status.ERR_WRONG_TYPE and op_type(store.keyspace, call.args[1]) == KIND_BOUNDED:
        add_to_bounded(store, call, amount)
    else:
        reply_count(call.reply, status, result)


cdef void run_incr(Store store, Call* call) noexcept nogil:
    _increment(store, call, 1)


cdef void run_decr(Store store, Call* call) noexcept nogil:
    _increment(store, call, -1)


cdef void run_incrby(Store store, Call* call) noexcept nogil:
    cdef int64_t amount = 0
    if parse_integer(call.args[2], &amount):
        _increment(store, call, amount)
    else:
        reply_not_integer(call.reply)


cdef void run_decrby(Store store, Call* call) noexcept nogil:
    cdef int64_t amount = 0
    if not parse_integer(call.args[2], &amount):
        reply_not_integer(call.reply)
    elif amount == INT64_MIN:
        reply_error(call.reply, b"ERR decrement would overflow")
    else:
        _increment(store, call, -amount)


cdef void run_incrbyfloat(Store store, Call* call) noexcept nogil:
    cdef FloatText result
    cdef long double amount = 0
    cdef Slice value
    cdef int status
    if not parse_long_double(call.args[2], &amount):
        # A wrong type is reported first.
        status = min(op_get(store.keyspace, call.args[1], &value), 0) or Status.ERR_NOT_A_NUMBER
    else:
        status = op_increment_float(store.keyspace, call.args[1], amount, &result)
    reply_float_sum(call, status, &result, b"ERR value is not a valid float")


cdef void reply_float_sum(Call* call, int status, const FloatText* result, const char* not_float) noexcept nogil:
    if status == Status.ERR_NOT_A_NUMBER:
        reply_error(call.reply, not_float)
    elif status == Status.ERR_OVERFLOW:
        reply_error(call.reply, b"ERR increment would produce NaN or Infinity")
    elif status < 0:
        reply_status(call.reply, status)
    else:
        reply_bulk(call.reply, slice_of(result.data, result.size))


# ---- parts of a value ----


cdef int read_string(Store store, Call* call, Slice key, Slice* value) noexcept nogil:
    cdef int found = op_get(store.keyspace, key, value)
    if found < 0:
        reply_value(call, found, value[0])
        return found
    note_lookup(call, found)
    if not found:
        value[0] = empty_slice()
    return found


cdef bint begin_edit(Store store, Call* call, Edit* edit) noexcept nogil:
    cdef int found = op_edit_begin(store.keyspace, call.args[1], edit)
    if found < 0:
        reply_status(call.reply, found)
    return found >= 0


cdef int read_base(Store store, Call* call, Slice* base) noexcept nogil:
    cdef int found = op_bits_begin(store.keyspace, call.args[1], base)
    if found < 0:
        reply_value(call, found, base[0])
    else:
        note_lookup(call, found)
    return found


cdef int begin_bit_edit(Store store, Call* call, Edit* edit) noexcept nogil:
    if store.keyspace.is_shared(call.args[1]):
        if op_bits_begin(store.keyspace, call.args[1], &edit.value) >= 0 and takes_bit_writes(store.keyspace):
            return 1
    return 0 if begin_edit(store, call, edit) else -1


cdef bint check_string_size(Call* call, uint64_t size) noexcept nogil:
    if size > MAX_VALUE:
        reply_error(call.reply, b"ERR string exceeds maximum allowed size (proto-max-bulk-len)")
    return size <= MAX_VALUE


cdef void _overwrite(Store store, Call* call, const Edit* edit, Patch patch) noexcept nogil:
    cdef int size
    if check_string_size(call, patch.offset + patch.bytes.size):
        size = op_edit_end(store.keyspace, edit, &patch, 1)
        reply_count(call.reply, size, size)


cdef void run_append(Store store, Call* call) noexcept nogil:
    cdef Edit edit
    if begin_edit(store, call, &edit):
        _overwrite(store, call, &edit, Patch(edit.value.size, call.args[2]))


cdef void _overwrite_bits(Store store, Call* call, Patch patch) noexcept nogil:
    cdef Edit edit
    cdef uint64_t end = patch.offset + patch.bytes.size
    cdef int64_t size
    cdef int merges = begin_bit_edit(store, call, &edit)
    if merges == 0:
        _overwrite(store, call, &edit, patch)
    elif merges > 0 and check_string_size(call, end):
        size = size_with_bits(store.keyspace, edit.value)
        reply_count(
            call.reply, <int>min(size, 0) or op_write_bits(store.keyspace, &patch, 1, NULL), max(size, <int64_t>end)
        )


cdef void run_setrange(Store store, Call* call) noexcept nogil:
    cdef Edit edit
    cdef int64_t offset = 0
    if not integer_argument(call.reply, call.args[2], &offset):
        return
    if offset < 0:
        reply_error(call.reply, b"ERR offset is out of range")
    elif 0 < call.args[3].size <= BIT_WRITE_BYTES_MAX:
        _overwrite_bits(store, call, Patch(offset, call.args[3]))
    elif not begin_edit(store, call, &edit):
        return
    elif call.args[3].size == 0:
        reply_integer(call.reply, edit.value.size)
    else:
        _overwrite(store, call, &edit, Patch(offset, call.args[3]))


cdef void run_getrange(Store store, Call* call) noexcept nogil:
    cdef Slice value
    cdef int64_t start = 0, end = 0
    if not integer_argument(call.reply, call.args[2], &start) or not integer_argument(call.reply, call.args[3], &end):
        return
    if read_base(store, call, &value) < 0:
        return
    cdef int64_t size = size_with_bits(store.keyspace, value)
    cdef int status = <int>min(size, 0)
    size = 0 if status or end < start < 0 or not clamp_range(size, &start, &end) else end - start + 1
    if size:
        status = buffer_reserve(call.scratch, size) or read_bits(store.keyspace, value, start, size, call.scratch.data)
    if status < 0:
        reply_status(call.reply, status)
    else:
        reply_bulk(call.reply, slice_of(call.scratch.data, size) if size else empty_slice())
