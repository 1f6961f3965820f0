"""The unsigned integers, arrays and binary strings of msgpack, without Python objects.

Values are written in their shortest form, and read in any. A value of another type fails the reader.
"""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.util.coding cimport Reader, Slice, get_bytes, get_u8

cdef enum:
    PACKED_BYTES_MAX = 9                # of an integer, or of the header of an array or a string


cdef inline uint8_t* _pack_big(uint8_t* at, uint8_t tag, uint64_t value, int size) noexcept nogil:
    cdef int i
    at[0] = tag
    for i in range(size):
        at[size - i] = <uint8_t>(value >> 8 * i)
    return at + 1 + size


cdef inline uint8_t* pack_unsigned(uint8_t* at, uint64_t value) noexcept nogil:
    """Write at `at`, and return the end. So do the other `pack_` functions."""
    if value < 0x80:
        return _pack_big(at, <uint8_t>value, 0, 0)
    if value >> 16 == 0:
        return _pack_big(at, 0xCD, value, 2) if value >> 8 else _pack_big(at, 0xCC, value, 1)
    return _pack_big(at, 0xCF, value, 8) if value >> 32 else _pack_big(at, 0xCE, value, 4)


cdef inline uint8_t* pack_array_header(uint8_t* at, size_t count) noexcept nogil:
    if count < 16:
        return _pack_big(at, 0x90 | count, 0, 0)
    return _pack_big(at, 0xDD, count, 4) if count >> 16 else _pack_big(at, 0xDC, count, 2)


cdef inline uint8_t* pack_binary_header(uint8_t* at, size_t size) noexcept nogil:
    if size >> 16:
        return _pack_big(at, 0xC6, size, 4)
    return _pack_big(at, 0xC5, size, 2) if size >> 8 else _pack_big(at, 0xC4, size, 1)


cdef inline uint64_t _unpack_big(Reader* r, size_t size) noexcept nogil:
    cdef Slice digits = get_bytes(r, size)
    cdef uint64_t value = 0
    cdef size_t i
    for i in range(digits.size):
        value = value << 8 | digits.data[i]
    return value


cdef inline uint64_t unpack_unsigned(Reader* r) noexcept nogil:
    cdef uint8_t tag = get_u8(r)
    cdef size_t size = 1 << (tag & 3)
    cdef uint64_t value
    if tag < 0x80:
        return tag
    r.failed |= not 0xCC <= tag <= 0xD3
    value = _unpack_big(r, size)
    # The signed forms begin at 0xD0.
    r.failed |= tag >= 0xD0 and value >> (8 * size - 1) != 0
    return value


cdef inline size_t unpack_array_header(Reader* r) noexcept nogil:
    cdef uint8_t tag = get_u8(r)
    if tag >> 4 == 9:
        return tag & 15
    r.failed |= tag != 0xDC and tag != 0xDD
    return _unpack_big(r, 2 if tag == 0xDC else 4)


cdef inline Slice unpack_binary(Reader* r) noexcept nogil:
    cdef uint8_t tag = get_u8(r)
    r.failed |= not 0xC4 <= tag <= 0xC6
    return get_bytes(r, _unpack_big(r, 1 << (tag & 3)))
