"""Commands on the bits of strings. Bit 0 is the most significant one of the first byte."""

from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memset, strlen

from everwrite.crdt.change cimport Patch
from everwrite.types.strings.bit_writes cimport op_write_bits, read_bits, size_with_bits, view_bits
from everwrite.types.strings.edits cimport Edit, op_edit_end
from everwrite.keys.generic cimport op_clear
from everwrite.types.strings.strings cimport op_set
from everwrite.replica.store cimport Store
from everwrite.server.commands.types.strings.string_commands cimport (
    begin_bit_edit, check_string_size, clamp_range, read_base, read_string,
)
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.replies cimport (
    is_word, reply_count, reply_error_about, reply_status, reply_syntax_error,
)
from everwrite.server.commands.resp.resp cimport reply_error, reply_integer
from everwrite.server.commands.resp.values cimport integer_argument
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_reserve, buffer_slice, load_u64, slice_of, store_u64,
)
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status


cdef extern from *:
    int popcount "__builtin_popcountll"(uint64_t word) noexcept nogil


cdef enum BitOperation:
    AND = 1
    OR = 2
    XOR = 3
    NOT = 4
    ONE = 5
    # These combine the first source with the union of the others.
    DIFF = 6
    DIFF1 = 7
    ANDOR = 8

cdef const char* BIT_OPERATIONS[9]
BIT_OPERATIONS[:] = [b"", b"AND", b"OR", b"XOR", b"NOT", b"ONE", b"DIFF", b"DIFF1", b"ANDOR"]


# An inclusive range, as the client gave it.
cdef struct Range:
    int64_t start
    int64_t end
    bint in_bits
    int64_t skipped     # see `_view_range`: the bits before its bytes


cdef inline int _bit(Slice value, int64_t offset) noexcept nogil:
    return value.data[offset >> 3] >> (7 - (offset & 7)) & 1 if <size_t>(offset >> 3) < value.size else 0


cdef bint _offset(Call* call, int64_t* offset) noexcept nogil:
    if parse_integer(call.args[2], offset) and offset[0] >> 32 == 0:
        return True
    reply_error(call.reply, b"ERR bit offset is not an integer or out of range")
    return False


cdef void run_getbit(Store store, Call* call) noexcept nogil:
    cdef Slice value
    cdef int64_t offset = 0
    cdef uint8_t byte = 0
    cdef int status
    if _offset(call, &offset) and read_base(store, call, &value) >= 0:
        status = read_bits(store.keyspace, value, offset >> 3, 1, &byte)
        reply_count(call.reply, status, _bit(slice_of(&byte, 1), offset & 7))


cdef void run_setbit(Store store, Call* call) noexcept nogil:
    cdef Edit edit
    cdef Patch patch
    cdef int64_t offset = 0, wanted = 0
    cdef uint8_t byte = 0, mask
    cdef int old, merges, status
    if not _offset(call, &offset):
        return
    if not parse_integer(call.args[3], &wanted) or wanted >> 1:
        reply_error(call.reply, b"ERR bit is not an integer or out of range")
        return
    merges = begin_bit_edit(store, call, &edit)
    if merges < 0:
        return
    mask, patch = 0x80 >> (offset & 7), Patch(offset >> 3, slice_of(&byte, 1))
    status = read_bits(store.keyspace, edit.value, patch.offset, 1, &byte)
    old = byte & mask != 0
    if status < 0 or (old == wanted and (byte or patch.offset < edit.value.size)):
        reply_count(call.reply, status, old)
    elif check_string_size(call, patch.offset + 1):
        byte = byte | mask if wanted else byte & ~mask
        if merges:
            status = op_write_bits(store.keyspace, &patch, 1, &mask)
        else:
            status = op_edit_end(store.keyspace, &edit, &patch, 1)
        reply_count(call.reply, status, old)


cdef bint _unit(Call* call, size_t at, Range* span) noexcept nogil:
    """Read the optional BYTE or BIT at args[at]. False: the error was replied."""
    span.in_bits = at < call.count and is_word(call.args[at], b"BIT")
    if at >= call.count or span.in_bits or is_word(call.args[at], b"BYTE"):
        return True
    reply_syntax_error(call.reply)
    return False


cdef int _view_range(Store store, Call* call, Range* span, Slice* value) noexcept nogil:
    """Make `value`, a string's base, the bytes that hold the range, and the range one of bits within these.

    Returns 1, or 0 if the range is empty. A negative status has been replied.
    """
    cdef int64_t size = size_with_bits(store.keyspace, value[0])
    cdef int status = <int>min(size, 0)
    if status == Status.OK:
        if not clamp_range(size * (8 if span.in_bits else 1), &span.start, &span.end):
            return 0
        if not span.in_bits:
            span.start, span.end = span.start * 8, span.end * 8 + 7
        span.skipped = span.start & ~7
        span.start, span.end = span.start - span.skipped, span.end - span.skipped
        status = view_bits(store.keyspace, value[0], span.skipped >> 3, (span.end >> 3) + 1, call.scratch, value)
    if status < 0:
        reply_status(call.reply, status)
    return status or 1


cdef void run_bitcount(Store store, Call* call) noexcept nogil:
    cdef Range span = Range(0, INT64_MAX, False, 0)
    cdef Slice value
    cdef int64_t count = 0, at
    if call.count > 5:
        reply_syntax_error(call.reply)
        return
    if call.count > 2 and not (
        integer_argument(call.reply, call.args[2], &span.start)
        and (call.count == 3 or integer_argument(call.reply, call.args[3], &span.end))
        and _unit(call, 4, &span)
    ):
        return
    cdef int found = read_base(store, call, &value)
    if found >= 0:
        found = 0 if span.end < span.start < 0 else _view_range(store, call, &span, &value)
    if found < 0:
        return
    if found:
        at = span.start
        while at <= span.end:
            if at & 7 == 0 and at + 63 <= span.end:
                count += popcount(load_u64(value.data + (at >> 3)))
                at += 64
            else:
                count += _bit(value, at)
                at += 1
    reply_integer(call.reply, count)


cdef void run_bitpos(Store store, Call* call) noexcept nogil:
    cdef Range span = Range(0, INT64_MAX, False, 0)
    cdef Slice value
    cdef int64_t wanted = 0, at
    cdef uint64_t skipped
    cdef int found
    if not integer_argument(call.reply, call.args[2], &wanted):
        return
    if wanted >> 1:
        reply_error(call.reply, b"ERR The bit argument must be 1 or 0.")
        return
    if call.count > 6:
        reply_syntax_error(call.reply)
        return
    if (
        (call.count > 3 and not integer_argument(call.reply, call.args[3], &span.start))
        or not _unit(call, 5, &span)
        or (call.count > 4 and not integer_argument(call.reply, call.args[4], &span.end))
    ):
        return
    found = read_base(store, call, &value)
    cdef int in_range = _view_range(store, call, &span, &value) if found > 0 else found
    if in_range < 0:
        return
    if not in_range:
        reply_integer(call.reply, -1 if found or wanted else 0)
        return
    skipped = <uint64_t>(wanted - 1)
    at = span.start
    while at <= span.end and _bit(value, at) != wanted:
        at += 64 if at & 7 == 0 and at + 63 <= span.end and load_u64(value.data + (at >> 3)) == skipped else 1
    # Without an explicit end, zeros follow the string.
    reply_integer(call.reply, span.skipped + at if at <= span.end or (wanted == 0 and call.count < 5) else -1)


cdef int _operation(Slice word) noexcept nogil:
    cdef int operation
    for operation in range(AND, ANDOR + 1):
        if is_word(word, BIT_OPERATIONS[operation]):
            return operation
    return 0


cdef inline uint64_t _combined(uint64_t held, uint64_t given, int operation) noexcept nogil:
    if operation in (AND, ANDOR):
        return held & given
    if operation == DIFF:
        return ~held & given
    if operation == DIFF1:
        return held & ~given
    if operation == OR:
        return held | given
    return held ^ given if operation == XOR else ~given


cdef inline void _combine_words(uint8_t* into, const uint8_t* given, size_t size, int operation) noexcept nogil:
    cdef size_t i
    for i in range(0, size, 8):
        store_u64(into + i, _combined(load_u64(into + i), load_u64(given + i), operation))


cdef int _pad_with_zeros(Buffer* bits, size_t size) noexcept nogil:
    if size > bits.size:
        if buffer_reserve(bits, size - bits.size) < 0:
            return Status.ERR_MEMORY
        memset(bits.data + bits.size, 0, size - bits.size)
        bits.size = size
    return Status.OK


cdef int _combine(Buffer* result, Slice value, int operation) noexcept nogil:
    """Apply the operation to `result` and `value`; the shorter one is padded with zeros."""
    cdef size_t i, whole = value.size & ~<size_t>7
    cdef uint8_t* into
    if result.size == 0 and operation in (OR, XOR):
        return put_bytes(result, value.data, value.size)
    if _pad_with_zeros(result, value.size) < 0:
        return Status.ERR_MEMORY
    into = result.data
    # With a constant operation the compiler leaves no branch in the loop.
    if operation == AND:
        _combine_words(into, value.data, whole, AND)
    elif operation == OR:
        _combine_words(into, value.data, whole, OR)
    elif operation == XOR:
        _combine_words(into, value.data, whole, XOR)
    elif operation == NOT:
        _combine_words(into, value.data, whole, NOT)
    else:
        _combine_words(into, value.data, whole, operation)
    for i in range(whole, value.size):
        into[i] = <uint8_t>_combined(into[i], value.data[i], operation)
    if operation in (AND, ANDOR, DIFF) and result.size > value.size:
        memset(into + value.size, 0, result.size - value.size)
    return Status.OK


cdef int _combine_once(Buffer* result, Buffer* repeated, Slice value) noexcept nogil:
    """XOR `value` into `result`, and add the bits that this clears to `repeated`."""
    cdef size_t i, shared = min(result.size, value.size)
    if _pad_with_zeros(repeated, shared) < 0:
        return Status.ERR_MEMORY
    for i in range(shared):
        repeated.data[i] |= result.data[i] & value.data[i]
    return _combine(result, value, XOR)


cdef void run_bitop(Store store, Call* call) noexcept nogil:
    cdef int operation = _operation(call.args[1])
    cdef int status = Status.OK
    cdef Buffer* result = call.scratch  # kept within a round: a new buffer would take a page fault for each 4 KiB
    cdef Buffer repeated
    cdef Slice value
    cdef size_t i
    if not operation:
        reply_syntax_error(call.reply)
        return
    if operation == NOT and call.count != 4:
        reply_error(call.reply, b"ERR BITOP NOT must be called with a single source key.")
        return
    if operation >= DIFF and call.count == 4:
        value = slice_of(BIT_OPERATIONS[operation], strlen(BIT_OPERATIONS[operation]))
        reply_error_about(call.reply, b"ERR BITOP ", value, b" must be called with at least two source keys.")
        return
    buffer_init(&repeated)
    for i in reversed(range(3, call.count)):
        if read_string(store, call, call.args[i], &value) < 0:
            break
        if operation == ONE:
            status = _combine_once(result, &repeated, value)
            if i == 3:
                status = status or _combine(result, buffer_slice(&repeated), DIFF1)
        elif (operation == AND and i == call.count - 1) or (operation >= DIFF and i > 3):
            status = _combine(result, value, OR)
        else:
            status = _combine(result, value, operation)
        if status < 0:
            reply_status(call.reply, status)
            break
    else:
        if result.size:
            status = op_set(store.keyspace, call.args[2], buffer_slice(result), 0, 0, NULL, NULL)
        else:
            status = op_clear(store.keyspace, call.args[2])
        reply_count(call.reply, status, result.size)
    buffer_free(&repeated)
