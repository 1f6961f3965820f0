"""One-pass parsing of the usual request: a complete, short RESP array of bulk strings.

Everything else, errors included, is left to the incremental parser in resp.pyx.
"""

from libc.stdint cimport uint8_t

from everwrite.util.coding cimport Slice

cdef enum:
    # Together these keep a plain request below every limit of the incremental parser.
    PLAIN_ARGUMENTS_MAX = 8
    PLAIN_DIGITS_MAX = 6


cdef inline bint _is_crlf(const uint8_t* at) noexcept nogil:
    return at[0] == c'\r' and at[1] == c'\n'


cdef inline size_t plain_bulk(const uint8_t* data, size_t size, Slice* value) noexcept nogil:
    """The encoded size of the bulk string at the start of `data`; 0 if it is not plain."""
    cdef size_t at = 2, length
    if size < 6 or data[0] != c'$' or not c'0' <= data[1] <= c'9':
        return 0
    length = data[1] - c'0'
    # A leading zero stops the loop, and then fails the check for CRLF.
    while length and at < size and at <= PLAIN_DIGITS_MAX and c'0' <= data[at] <= c'9':
        length = length * 10 + data[at] - c'0'
        at += 1
    if size < at + length + 4 or not _is_crlf(data + at) or not _is_crlf(data + at + 2 + length):
        return 0
    value.data, value.size = data + at + 2, length
    return at + length + 4


cdef inline size_t plain_request(const uint8_t* data, size_t size, Slice* args, size_t* count) noexcept nogil:
    """The encoded size of the request at the start of `data`; 0 if it is not plain, which leaves `count` unchanged.

    `args` needs room for PLAIN_ARGUMENTS_MAX entries.
    """
    cdef size_t at = 4, used, arguments, i
    if size < 4 or data[0] != c'*' or not _is_crlf(data + 2):
        return 0
    arguments = <uint8_t>(data[1] - c'0')
    if not 1 <= arguments <= PLAIN_ARGUMENTS_MAX:
        return 0
    for i in range(arguments):
        used = plain_bulk(data + at, size - at, &args[i])
        if used == 0:
            return 0
        at += used
    count[0] = arguments
    return at
