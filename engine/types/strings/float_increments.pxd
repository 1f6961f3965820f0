"""Float increments of strings and fields that add up across replicas. keyspace.pxd has the `op_*` conventions.

The new value is computed and printed as Redis does, in long double. The change records the exact decimal difference
between the old and the new text in the origin's counter row. A single writer therefore sees Redis's results, and
concurrent increments sum to the same text everywhere. A value beyond the 64-bit integer range is written as by SET.

Errors: ERR_NOT_A_NUMBER, the stored value is no float; ERR_OVERFLOW, the result is not finite.
"""

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice

cdef enum:
    FLOAT_TEXT_BYTES = 5120      # holds any finite long double in decimal notation


cdef struct FloatText:
    char data[FLOAT_TEXT_BYTES]
    size_t size


cdef bint parse_long_double(Slice text, long double* value) noexcept nogil  # accepts infinities, but not NaN
cdef int op_increment_float(Keyspace keys, Slice key, long double amount, FloatText* result) noexcept nogil
cdef int op_map_increment_float(
    Keyspace keys, Slice key, Slice field, long double amount, FloatText* result
) noexcept nogil
