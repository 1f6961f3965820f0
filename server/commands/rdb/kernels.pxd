"""The checksum, the decompression, the lengths and the listpacks of RDB data, which touch every byte."""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.util.coding cimport Reader, Slice

cdef enum:
    RDB_LENGTH_BYTES_MAX = 9
    RDB_DIGITS_MAX = 24         # of an integer that stands for a string

cdef enum ListpackStep:
    LISTPACK_END = 0
    LISTPACK_ITEM = 1
    LISTPACK_CUT_SHORT = -1
    LISTPACK_UNKNOWN = -2


# The CRC-64 (Jones polynomial, reflected) of `data`, continued from `crc`.
cdef uint64_t crc64_of(Slice data, uint64_t crc) noexcept nogil
# Decompress LZF data into `out`. False unless it is well-formed and yields exactly `size` bytes.
cdef bint lzf_expand(Slice data, uint8_t* out, size_t size) noexcept nogil
# Write a number in the length encoding, and return its size.
cdef size_t store_rdb_length(uint8_t* into, uint64_t number) noexcept nogil
# Point `entries` at the first entry of a listpack. False if its header has the wrong length.
cdef bint listpack_open(Slice data, Reader* entries) noexcept nogil
# Read the next item, and return a ListpackStep. An integer is written to `digits` as decimal text.
cdef int listpack_next(Reader* entries, uint8_t* digits, Slice* item) noexcept nogil
