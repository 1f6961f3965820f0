"""The kernels of RDB data, and their Python bindings; see kernels.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcpy

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize

from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, Slice, load_u32, load_u64, reader_left, reader_of, slice_of
from everwrite.util.decimals cimport write_decimal

from everwrite.server.commands.rdb.values import RdbError

cdef uint64_t JONES_REFLECTED = 0x95AC9329AC4BC9B5
# Row n has the remainder of a byte that is followed by n zero bytes.
cdef uint64_t crc_table[8][256]


cdef void _fill_table() noexcept:
    cdef uint64_t remainder
    cdef int byte, row
    for byte in range(256):
        remainder = byte
        for _ in range(8):
            remainder = remainder >> 1 ^ (JONES_REFLECTED if remainder & 1 else 0)
        crc_table[0][byte] = remainder
    for row in range(1, 8):
        for byte in range(256):
            remainder = crc_table[row - 1][byte]
            crc_table[row][byte] = crc_table[0][remainder & 255] ^ remainder >> 8


_fill_table()


def crc64(bytes data not None, uint64_t crc=0):
    """The CRC-64 (Jones polynomial, reflected) of `data`, continued from `crc`."""
    return crc64_of(bytes_slice(data), crc)


cdef uint64_t crc64_of(Slice data, uint64_t crc) noexcept nogil:
    cdef const uint8_t* at = data.data
    cdef const uint8_t* end = at + data.size
    while end - at >= 8:
        crc ^= load_u64(at)
        crc = (
            crc_table[7][crc & 255] ^ crc_table[6][crc >> 8 & 255] ^ crc_table[5][crc >> 16 & 255]
            ^ crc_table[4][crc >> 24 & 255] ^ crc_table[3][crc >> 32 & 255] ^ crc_table[2][crc >> 40 & 255]
            ^ crc_table[1][crc >> 48 & 255] ^ crc_table[0][crc >> 56]
        )
        at += 8
    while at < end:
        crc = crc_table[0][(crc ^ at[0]) & 255] ^ crc >> 8
        at += 1
    return crc


def lzf_decompress(bytes data not None, Py_ssize_t size):
    """The `size` bytes that LZF has compressed to `data`. Raises RdbError if `data` is malformed."""
    cdef bytes result = PyBytes_FromStringAndSize(NULL, size)
    if not lzf_expand(bytes_slice(data), <uint8_t*>PyBytes_AS_STRING(result), size):
        raise RdbError("a compressed string is malformed")
    return result


cdef bint lzf_expand(Slice data, uint8_t* out, size_t size) noexcept nogil:
    cdef const uint8_t* source = data.data
    cdef size_t end = data.size, at = 0, done = 0, length, distance, i
    cdef int control
    while at < end:
        control = source[at]
        at += 1
        if control < 32:
            length = control + 1
            if length > end - at or length > size - done:
                return False
            memcpy(out + done, source + at, length)
            at += length
        else:
            length = control >> 5
            if end - at < <size_t>(1 + (length == 7)):
                return False
            if length == 7:
                length += source[at]
                at += 1
            length += 2
            distance = ((control & 31) << 8 | source[at]) + 1
            at += 1
            if distance > done or length > size - done:
                return False
            # The ranges may overlap.
            for i in range(done, done + length):
                out[i] = out[i - distance]
        done += length
    return done == size


cdef size_t store_rdb_length(uint8_t* into, uint64_t number) noexcept nogil:
    cdef int size = 1 if number >> 6 == 0 else 2 if number >> 14 == 0 else 5 if number >> 32 == 0 else 9
    cdef int i
    for i in range(size - 1, 0, -1):
        into[i] = number & 255
        number >>= 8
    into[0] = number if size == 1 else 0x40 | number if size == 2 else 0x80 if size == 5 else 0x81
    return size


def encode_length(uint64_t number):
    """An unsigned 64-bit number in the length encoding."""
    cdef uint8_t encoded[RDB_LENGTH_BYTES_MAX]
    return PyBytes_FromStringAndSize(<const char*>encoded, store_rdb_length(encoded, number))


def encode_strings(tuple strings not None):
    """Uncompressed strings, one after the other. Raises TypeError unless all are bytes."""
    cdef uint8_t length[RDB_LENGTH_BYTES_MAX]
    cdef bytes string
    cdef Py_ssize_t size = 0
    for string in strings:
        size += store_rdb_length(length, len(string)) + len(string)
    cdef bytes result = PyBytes_FromStringAndSize(NULL, size)
    cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(result)
    for string in strings:
        out += store_rdb_length(out, len(string))
        memcpy(out, PyBytes_AS_STRING(string), len(string))
        out += len(string)
    return result


cdef inline int64_t _signed(uint64_t number, int bits) noexcept nogil:
    return <int64_t>(number << (64 - bits)) >> (64 - bits)


cdef bint listpack_open(Slice data, Reader* entries) noexcept nogil:
    if data.size < 7 or load_u32(data.data) != data.size:
        return False
    entries[0] = reader_of(slice_of(data.data + 6, data.size - 6))
    return True


cdef int listpack_next(Reader* entries, uint8_t* digits, Slice* item) noexcept nogil:
    cdef size_t left = reader_left(entries), head, size, i
    cdef uint64_t number = 0
    if left == 0:
        return ListpackStep.LISTPACK_CUT_SHORT
    cdef int first = entries.at[0]
    if first > 0xF4:
        return ListpackStep.LISTPACK_END if first == 0xFF else ListpackStep.LISTPACK_UNKNOWN
    head = 1 if first < 0xC0 else 2 if first < 0xF0 else 5 if first == 0xF0 else 9 if first == 0xF4 else first - 238
    if head > left:
        return ListpackStep.LISTPACK_CUT_SHORT
    for i in range(1, head):
        number |= <uint64_t>entries.at[i] << 8 * (i - 1)
    size = head
    if first < 0x80:
        item[0] = slice_of(digits, write_decimal(digits, first))
    elif 0xC0 <= first < 0xE0:
        item[0] = slice_of(digits, write_decimal(digits, _signed((first & 31) << 8 | number, 13)))
    elif first > 0xF0:
        item[0] = slice_of(digits, write_decimal(digits, _signed(number, 8 * (head - 1))))
    else:
        size += first & 63 if first < 0xC0 else (first & 15) << 8 | number
        item[0] = slice_of(entries.at + head, size - head)
    # The entry's size follows it, in groups of seven bits.
    size += 1 + (size > 127) + (size >= 16383) + (size >= 2097151) + (size >= 268435455)
    if size > left:
        return ListpackStep.LISTPACK_CUT_SHORT
    entries.at += size
    return ListpackStep.LISTPACK_ITEM


def listpack_items(bytes data not None, Py_ssize_t items_max):
    """The items of a listpack, with integers as decimal text; at most `items_max` + 1 of them. Raises RdbError."""
    cdef uint8_t digits[RDB_DIGITS_MAX]
    cdef Reader entries
    cdef Slice item
    cdef int step
    cdef list items = []
    if not listpack_open(bytes_slice(data), &entries):
        raise RdbError("a packed container has the wrong length")
    while len(items) <= items_max and (step := listpack_next(&entries, digits, &item)) != ListpackStep.LISTPACK_END:
        if step == ListpackStep.LISTPACK_UNKNOWN:
            raise RdbError("a listpack has an unknown entry")
        if step == ListpackStep.LISTPACK_CUT_SHORT:
            raise RdbError("the data ends within a value")
        items.append(slice_bytes(item))
    return items
