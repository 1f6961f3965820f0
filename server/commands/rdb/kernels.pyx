"""The checksum, the decompression, the strings and the listpacks of RDB data, which touch every byte."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcpy

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize

from everwrite.util.coding cimport load_u32, load_u64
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
    cdef const uint8_t* at = <const uint8_t*>PyBytes_AS_STRING(data)
    cdef const uint8_t* end = at + len(data)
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
    cdef const uint8_t* source = <const uint8_t*>PyBytes_AS_STRING(data)
    cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(result)
    cdef Py_ssize_t end = len(data), at = 0, done = 0, length, distance, i
    cdef int control
    while at < end:
        control = source[at]
        at += 1
        if control < 32:
            length = control + 1
            if length > end - at or length > size - done:
                raise RdbError("a compressed string is malformed")
            memcpy(out + done, source + at, length)
            at += length
        else:
            length = control >> 5
            if end - at < 1 + (length == 7):
                raise RdbError("a compressed string is malformed")
            if length == 7:
                length += source[at]
                at += 1
            length += 2
            distance = ((control & 31) << 8 | source[at]) + 1
            at += 1
            if distance > done or length > size - done:
                raise RdbError("a compressed string is malformed")
            # The ranges may overlap.
            for i in range(done, done + length):
                out[i] = out[i - distance]
        done += length
    if done != size:
        raise RdbError("a compressed string is malformed")
    return result


cdef Py_ssize_t _store_rdb_length(uint8_t* into, uint64_t number) noexcept:
    """Write a number in the length encoding, and return its size: at most 9 bytes."""
    cdef int size = 1 if number >> 6 == 0 else 2 if number >> 14 == 0 else 5 if number >> 32 == 0 else 9
    cdef int i
    for i in range(size - 1, 0, -1):
        into[i] = number & 255
        number >>= 8
    into[0] = number if size == 1 else 0x40 | number if size == 2 else 0x80 if size == 5 else 0x81
    return size


def encode_length(uint64_t number):
    """An unsigned 64-bit number in the length encoding."""
    cdef uint8_t encoded[9]
    return PyBytes_FromStringAndSize(<const char*>encoded, _store_rdb_length(encoded, number))


def encode_strings(tuple strings not None):
    """Uncompressed strings, one after the other. Raises TypeError unless all are bytes."""
    cdef uint8_t length[9]
    cdef bytes string
    cdef Py_ssize_t size = 0
    for string in strings:
        size += _store_rdb_length(length, len(string)) + len(string)
    cdef bytes result = PyBytes_FromStringAndSize(NULL, size)
    cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(result)
    for string in strings:
        out += _store_rdb_length(out, len(string))
        memcpy(out, PyBytes_AS_STRING(string), len(string))
        out += len(string)
    return result


cdef inline int64_t _signed(uint64_t number, int bits) noexcept:
    return <int64_t>(number << (64 - bits)) >> (64 - bits)


cdef bytes _decimal(int64_t number):
    cdef uint8_t digits[32]
    return PyBytes_FromStringAndSize(<const char*>digits, write_decimal(digits, number))


def listpack_items(bytes data not None, Py_ssize_t items_max):
    """The items of a listpack, with integers as decimal text; at most `items_max` + 1 of them. Raises RdbError."""
    cdef const uint8_t* source = <const uint8_t*>PyBytes_AS_STRING(data)
    cdef Py_ssize_t end = len(data), at = 6, head, size, i
    cdef uint64_t number
    cdef int first
    cdef list items = []
    if end < 7 or load_u32(source) != end:
        raise RdbError("a packed container has the wrong length")
    while at < end and source[at] != 0xFF and len(items) <= items_max:
        first = source[at]
        if first > 0xF4:
            raise RdbError("a listpack has an unknown entry")
        head = 1 if first < 0xC0 else 2 if first < 0xF0 else 5 if first == 0xF0 else 9 if first == 0xF4 else first - 238
        if head > end - at:
            break
        number = 0
        for i in range(head - 1, 0, -1):
            number = number << 8 | source[at + i]
        size = head
        if first < 0x80:
            items.append(_decimal(first))
        elif 0xC0 <= first < 0xE0:
            items.append(_decimal(_signed((first & 31) << 8 | number, 13)))
        elif first > 0xF0:
            items.append(_decimal(_signed(number, 8 * (head - 1))))
        else:
            size += first & 63 if first < 0xC0 else (first & 15) << 8 | number
            if size > end - at:
                break
            items.append(PyBytes_FromStringAndSize(<const char*>source + at + head, size - head))
        # The entry's size follows it, in groups of seven bits.
        at += size + 1 + (size > 127) + (size >= 16383) + (size >= 2097151) + (size >= 268435455)
    if len(items) <= items_max and (at >= end or source[at] != 0xFF):
        raise RdbError("the data ends within a value")
    return items
