"""The mark that the end of an expired field leaves in that field's element.

An end removes the field's writes and its TTL, so without a mark a state could not tell it from an HDEL or HPERSIST. The
mark is a row that only has a floor, so it is joined, kept by deletes and collected as any other floor:

- its origin is incarnation 0, which never writes, of the store that set the TTL;
- its floor is the timestamp of the end;
- its floor's total is the timestamp of the TTL.
"""

from libc.stdint cimport uint64_t


cdef inline uint64_t field_end_origin(uint64_t ttl_origin) noexcept nogil:
    return ttl_origin >> 16 << 16


cdef inline bint is_field_end(uint64_t row_origin) noexcept nogil:
    """Whether a row of an element is a mark. Its origin and floor then name no update."""
    return row_origin == field_end_origin(row_origin)
