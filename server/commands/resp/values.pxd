"""Numeric arguments and replies that handlers of several families share."""

from libc.stdint cimport UINT64_MAX, int64_t, uint8_t, uint64_t

from everwrite.server.commands.resp.replies cimport reply_not_integer
from everwrite.server.commands.resp.resp cimport (
    DOUBLE_BYTES_MAX, Reply, read_double, reply_bulk, reply_error, reply_raw, write_double,
)
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.decimals cimport parse_integer


cdef inline bint parse_double(Slice text, double* value) noexcept nogil:
    """Parse a float as Redis does: infinities are accepted, NaN is not."""
    return read_double(text, value)


cdef inline bint parse_digits(Slice text, uint64_t* value) noexcept nogil:
    """Parse an unsigned decimal number. Leading zeros are accepted, and an empty text is 0."""
    cdef uint8_t digit
    cdef size_t i
    value[0] = 0
    for i in range(text.size):
        digit = text.data[i] - c'0'
        if digit > 9 or value[0] > (UINT64_MAX - digit) // 10:
            return False
        value[0] = value[0] * 10 + digit
    return True


cdef inline bint integer_argument(Reply* reply, Slice text, int64_t* value) noexcept nogil:
    """Parse an integer. False: the error was replied."""
    if parse_integer(text, value):
        return True
    reply_not_integer(reply)
    return False


cdef inline void reply_not_float(Reply* reply) noexcept nogil:
    reply_error(reply, b"ERR value is not a valid float")


cdef inline void reply_double(Reply* reply, double value) noexcept nogil:
    """A double; a bulk string in RESP2."""
    cdef uint8_t text[DOUBLE_BYTES_MAX]
    cdef size_t size = write_double(text, value)
    if reply.protocol == 3:
        reply_raw(reply, b",", 1)
        reply_raw(reply, text, size)
        reply_raw(reply, b"\r\n", 2)
    else:
        reply_bulk(reply, slice_of(text, size))


cdef inline void reply_null_array(Reply* reply) noexcept nogil:
    if reply.protocol == 3:
        reply_raw(reply, b"_\r\n", 3)
    else:
        reply_raw(reply, b"*-1\r\n", 5)
