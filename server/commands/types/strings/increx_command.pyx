"""INCREX: an increment within bounds, with a change of the TTL."""

from libc.float cimport LDBL_MAX
from libc.math cimport isfinite
from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t
from libc.stdio cimport snprintf
from libc.string cimport memset

from everwrite.types.strings.float_increments cimport FloatText, op_increment_float, parse_long_double
from everwrite.keys.generic cimport op_deadline, op_expire_at, op_persist, op_type
from everwrite.keys.keyspace cimport Keyspace, SetFlag
from everwrite.types.strings.strings cimport op_get, op_increment, op_set
from everwrite.replica.store cimport Store
from everwrite.server.commands.types.streams.stream_groups cimport refuse_with
from everwrite.server.commands.types.strings.string_commands cimport expiry_argument, time_unit
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.replies cimport is_word, reply_status
from everwrite.server.commands.resp.resp cimport Reply, reply_array, reply_bulk, reply_integer, reply_raw
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.decimals cimport parse_integer


cdef struct Increx:
    size_t amount_at, lower_at, upper_at, time_at      # positions among the arguments; 0: not given
    bint by_float, saturates, persists, keeps_ttl
    int64_t amount, lower, upper
    long double float_amount, float_lower, float_upper
    int64_t deadline_ms


# The functions below return 1, or 0 if they have replied and nothing else is to be done, or a negative Status.


cdef int _parse_increx_amount(Call* call, size_t at, Increx* request) noexcept nogil:
    request.amount_at, request.by_float = at, is_word(call.args[at - 1], b"BYFLOAT")
    if not request.by_float:
        return parse_integer(call.args[at], &request.amount) or refuse_with(
            call, b"ERR Increment is not an integer or out of range"
        )
    if not parse_long_double(call.args[at], &request.float_amount):
        return refuse_with(call, b"ERR Increment is not a valid float")
    return isfinite(request.float_amount) or refuse_with(call, b"ERR BYFLOAT increment cannot be Infinity")


cdef int _parse_increx_options(Call* call, Increx* request) noexcept nogil:
    cdef size_t at = 2
    cdef Slice option
    cdef bint more
    while at < call.count:
        option, more = call.args[at], at + 1 < call.count
        at += 1
        if is_word(option, b"SATURATE") and not request.saturates:
            request.saturates = True
            continue
        if is_word(option, b"ENX") and not (request.keeps_ttl or request.persists):
            request.keeps_ttl = True
            continue
        if is_word(option, b"PERSIST") and not (request.keeps_ttl or request.persists or request.time_at):
            request.persists = True
            continue
        if more and not request.amount_at and (is_word(option, b"BYINT") or is_word(option, b"BYFLOAT")):
            if not _parse_increx_amount(call, at, request):
                return 0
        elif more and not request.lower_at and is_word(option, b"LBOUND"):
            request.lower_at = at
        elif more and not request.upper_at and is_word(option, b"UBOUND"):
            request.upper_at = at
        elif more and not (request.time_at or request.persists) and time_unit(option):
            request.time_at = at
        else:
            return refuse_with(call, b"ERR syntax error")
        at += 1
    return 1


cdef int _parse_increx_bounds(Call* call, Increx* request) noexcept nogil:
    cdef Slice lower = call.args[request.lower_at], upper = call.args[request.upper_at]
    if request.by_float:
        if request.lower_at and not parse_long_double(lower, &request.float_lower):
            return refuse_with(call, b"ERR LBOUND is not a valid float")
        if request.upper_at and not parse_long_double(upper, &request.float_upper):
            return refuse_with(call, b"ERR UBOUND is not a valid float")
    elif request.lower_at and not parse_integer(lower, &request.lower):
        return refuse_with(call, b"ERR LBOUND is not an integer or out of range")
    elif request.upper_at and not parse_integer(upper, &request.upper):
        return refuse_with(call, b"ERR UBOUND is not an integer or out of range")
    if request.lower > request.upper or request.float_lower > request.float_upper:
        return refuse_with(call, b"ERR LBOUND can't be greater than UBOUND")
    return 1


cdef int _parse_increx(Store store, Call* call, Increx* request) noexcept nogil:
    memset(request, 0, sizeof(Increx))
    request.amount, request.lower, request.upper = 1, INT64_MIN, INT64_MAX
    request.float_lower, request.float_upper = -LDBL_MAX, LDBL_MAX
    if not (_parse_increx_options(call, request) and _parse_increx_bounds(call, request)):
        return 0
    if not request.time_at:
        return refuse_with(call, b"ERR ENX flag requires an expiration") if request.keeps_ttl else 1
    cdef int unit = time_unit(call.args[request.time_at - 1])
    return expiry_argument(store, call.args[request.time_at], unit, call, &request.deadline_ms)


cdef inline bint _sum_overflows(int64_t value, int64_t amount) noexcept nogil:
    return value > INT64_MAX - amount if amount > 0 else value < INT64_MIN - amount


cdef int _increx_integer(Keyspace keys, Call* call, const Increx* request, Slice current) noexcept nogil:
    cdef int64_t value = 0, total, applied = 0
    if not parse_integer(current, &value):
        return refuse_with(call, b"ERR value is not an integer or out of range")
    cdef bint overflows = _sum_overflows(value, request.amount)
    if overflows:
        total = INT64_MAX if request.amount > 0 else INT64_MIN
    else:
        total = value + request.amount
    cdef bint writes = request.saturates or (not overflows and request.lower <= total <= request.upper)
    cdef int status = 0
    if writes:
        total = min(max(total, request.lower), request.upper)
        if total > INT64_MAX + value if value < 0 else total < INT64_MIN + value:
            return refuse_with(call, b"ERR applied increment would overflow")
        applied = total - value
        status = op_increment(keys, call.args[1], applied, &value)
    reply_array(call.reply, 2)
    reply_integer(call.reply, value)
    reply_integer(call.reply, applied)
    return status if status < 0 else writes


cdef Slice _print_long_double(long double value, FloatText* text) noexcept nogil:
    """As INCRBYFLOAT prints it."""
    text.size = snprintf(text.data, sizeof(text.data), b"%.17Lf", value)
    while text.data[text.size - 1] == c'0':
        text.size -= 1
    text.size -= text.data[text.size - 1] == c'.'
    cdef bint negative_zero = text.size == 2 and text.data[0] == c'-' and text.data[1] == c'0'
    return slice_of(text.data + negative_zero, text.size - negative_zero)


cdef void _reply_long_double(Reply* reply, long double value) noexcept nogil:
    cdef FloatText space
    cdef Slice text = _print_long_double(value, &space)
    if reply.protocol == 3:
        reply_raw(reply, b",", 1)
        reply_raw(reply, text.data, text.size)
        reply_raw(reply, b"\r\n", 2)
    else:
        reply_bulk(reply, text)


cdef int _increx_float(Keyspace keys, Call* call, const Increx* request, Slice current) noexcept nogil:
    cdef FloatText text
    cdef long double value = 0, total, applied = request.float_amount
    cdef int status = 0
    if not parse_long_double(current, &value):
        return refuse_with(call, b"ERR value is not a valid float")
    if not isfinite(value):
        return refuse_with(call, b"ERR value cannot be Infinity")
    total = value + applied
    cdef bint fits = isfinite(total) and request.float_lower <= total <= request.float_upper
    if not (fits or request.saturates):
        total = value
    elif not fits:
        total = min(max(total, request.float_lower), request.float_upper)
    if not isfinite(total - value):
        return refuse_with(call, b"ERR applied increment would be Infinity")
    if fits or (request.saturates and value + (total - value) == total):
        status = op_increment_float(keys, call.args[1], applied if fits else total - value, &text)
    elif request.saturates:
        # No increment is rounded to the bound.
        status = op_set(keys, call.args[1], _print_long_double(total, &text), SetFlag.SET_KEEPTTL, 0, NULL, NULL)
    reply_array(call.reply, 2)
    _reply_long_double(call.reply, total)
    _reply_long_double(call.reply, total - value)
    return status if status < 0 else fits or request.saturates


cdef void _announce_ttl(Call* call, bint persists) noexcept with gil:
    (<object>call.host).pubsub.notify("g", "persist" if persists else "expire", slice_bytes(call.args[1]))


cdef int _increx_ttl(Keyspace keys, Call* call, const Increx* request) noexcept nogil:
    cdef int changed = 0
    if request.persists:
        changed = op_persist(keys, call.args[1])
    elif request.time_at and not (request.keeps_ttl and op_deadline(keys, call.args[1]) > 0):
        changed = op_expire_at(keys, call.args[1], request.deadline_ms)
    if changed > 0 and call.observe != NULL and call.host != NULL and op_type(keys, call.args[1]) > 0:
        _announce_ttl(call, request.persists)
    return changed


cdef void run_increx(Store store, Call* call) noexcept nogil:
    cdef Increx request
    cdef Slice current
    cdef size_t mark = call.reply.out.size
    if not _parse_increx(store, call, &request):
        return
    cdef int status = op_get(store.keyspace, call.args[1], &current)
    if status == 0:
        current = slice_of(b"0", 1)
    if status >= 0 and request.by_float:
        status = _increx_float(store.keyspace, call, &request, current)
    elif status >= 0:
        status = _increx_integer(store.keyspace, call, &request, current)
    if status > 0:
        status = _increx_ttl(store.keyspace, call, &request)
        call.aborted = status < 0
    if status < 0:
        call.reply.out.size = mark
        reply_status(call.reply, status)
