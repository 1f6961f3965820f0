"""LCS: the longest common subsequence of two strings, by dynamic programming with one bit per cell."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free

from everwrite.types.strings.strings cimport op_get
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call, note_lookup, reply_value
from everwrite.server.commands.resp.replies cimport is_word, reply_status, reply_syntax_error
from everwrite.server.commands.resp.resp cimport reply_array, reply_bulk, reply_error, reply_integer, reply_map
from everwrite.server.commands.resp.values cimport integer_argument
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_bytes, slice_of
from everwrite.util.status cimport Status

cdef enum:
    CELLS_MAX = 1 << 27      # what Redis allows; it also bounds the time


cdef struct Options:
    bint length
    bint indexes
    bint match_lengths
    int64_t match_min


# A run of consecutive bytes of the subsequence.
cdef struct Match:
    uint32_t first           # where it starts in each string
    uint32_t second
    uint32_t size


cdef bint _options(Call* call, Options* options) noexcept nogil:
    cdef size_t i = 3
    while i < call.count:
        if is_word(call.args[i], b"IDX"):
            options.indexes = True
        elif is_word(call.args[i], b"LEN"):
            options.length = True
        elif is_word(call.args[i], b"WITHMATCHLEN"):
            options.match_lengths = True
        elif is_word(call.args[i], b"MINMATCHLEN") and i + 1 < call.count:
            i += 1
            if not integer_argument(call.reply, call.args[i], &options.match_min):
                return False
        else:
            reply_syntax_error(call.reply)
            return False
        i += 1
    if options.length and options.indexes:
        reply_error(call.reply, b"ERR If you want both the length and indexes, please just use IDX.")
        return False
    return True


cdef bint _copy_value(Store store, Call* call, Slice key, Buffer* into) noexcept nogil:
    cdef Slice value
    cdef int found = op_get(store.keyspace, key, &value)
    if found > 0 and put_bytes(into, value.data, value.size) != 0:
        found = Status.ERR_MEMORY
    if found == Status.ERR_WRONG_TYPE:
        reply_error(call.reply, b"ERR The specified keys must contain string values")
    elif found < 0:
        reply_value(call, found, value)
    else:
        note_lookup(call, found)
    return found >= 0


cdef void _fill(Slice first, Slice second, uint32_t* lengths, uint8_t* upward) noexcept nogil:
    """Set the bit of each cell from which the best path drops a byte of `first`. `lengths` holds one row."""
    cdef size_t i, j, cell = 0
    cdef uint32_t diagonal, above
    for i in range(first.size):
        diagonal = 0
        for j in range(second.size):
            above = lengths[j + 1]
            if first.data[i] == second.data[j]:
                lengths[j + 1] = diagonal + 1
            elif above > lengths[j]:
                upward[cell >> 3] |= 1 << (cell & 7)
            else:
                lengths[j + 1] = lengths[j]
            diagonal = above
            cell += 1


cdef int _trace(Slice first, Slice second, const uint8_t* upward, Buffer* matches) noexcept nogil:
    """Append the matches, from the strings' ends to their starts."""
    cdef size_t i = first.size, j = second.size, cell
    cdef Match found
    while i and j:
        found.size = 0
        while i and j and first.data[i - 1] == second.data[j - 1]:
            i -= 1
            j -= 1
            found.size += 1
        if found.size:
            found.first, found.second = i, j
            if put_bytes(matches, &found, sizeof(Match)) != 0:
                return Status.ERR_MEMORY
            continue
        cell = (i - 1) * second.size + j - 1
        if upward[cell >> 3] >> (cell & 7) & 1:
            i -= 1
        else:
            j -= 1
    return Status.OK


cdef void _reply_span(Call* call, uint32_t start, uint32_t size) noexcept nogil:
    reply_array(call.reply, 2)
    reply_integer(call.reply, start)
    reply_integer(call.reply, start + size - 1)


cdef void _reply_indexes(
    Call* call, const Options* options, const Match* matches, size_t count, uint32_t length
) noexcept nogil:
    cdef size_t i, shown = 0
    for i in range(count):
        shown += matches[i].size >= options.match_min
    reply_map(call.reply, 2)
    reply_bulk(call.reply, slice_of(b"matches", 7))
    reply_array(call.reply, shown)
    for i in range(count):
        if matches[i].size >= options.match_min:
            reply_array(call.reply, 2 + options.match_lengths)
            _reply_span(call, matches[i].first, matches[i].size)
            _reply_span(call, matches[i].second, matches[i].size)
            if options.match_lengths:
                reply_integer(call.reply, matches[i].size)
    reply_bulk(call.reply, slice_of(b"len", 3))
    reply_integer(call.reply, length)


cdef void _reply_subsequence(Call* call, Slice first, const Match* matches, size_t count) noexcept nogil:
    cdef int failed = 0
    while count:
        count -= 1
        failed |= put_bytes(call.scratch, first.data + matches[count].first, matches[count].size)
    if failed:
        reply_status(call.reply, Status.ERR_MEMORY)
    else:
        reply_bulk(call.reply, buffer_slice(call.scratch))


cdef void _reply_lcs(Call* call, const Options* options, Slice first, Slice second) noexcept nogil:
    cdef uint32_t* lengths = <uint32_t*>calloc(second.size + 1, sizeof(uint32_t))
    cdef uint8_t* upward = <uint8_t*>calloc(first.size * second.size // 8 + 1, 1)
    cdef Buffer matches
    cdef int status = Status.ERR_MEMORY
    buffer_init(&matches)
    if lengths != NULL and upward != NULL:
        _fill(first, second, lengths, upward)
        status = _trace(first, second, upward, &matches)
    if status < 0:
        reply_status(call.reply, status)
    elif options.length:
        reply_integer(call.reply, lengths[second.size])
    elif options.indexes:
        _reply_indexes(call, options, <const Match*>matches.data, matches.size // sizeof(Match), lengths[second.size])
    else:
        _reply_subsequence(call, first, <const Match*>matches.data, matches.size // sizeof(Match))
    buffer_free(&matches)
    free(upward)
    free(lengths)


cdef void run_lcs(Store store, Call* call) noexcept nogil:
    cdef Options options = Options(False, False, False, 0)
    cdef Buffer first, second
    buffer_init(&first)
    buffer_init(&second)
    if (
        _copy_value(store, call, call.args[1], &first)
        and _copy_value(store, call, call.args[2], &second)
        and _options(call, &options)
    ):
        if (<uint64_t>first.size + 1) * (second.size + 1) > CELLS_MAX:
            reply_error(call.reply, b"ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len")
        else:
            _reply_lcs(call, &options, buffer_slice(&first), buffer_slice(&second))
    buffer_free(&first)
    buffer_free(&second)
