"""HyperLogLogs in the table of kinds; see keys/data_type.pxd."""

from libc.stdint cimport int64_t

from everwrite.crdt.state cimport REGISTERS_BYTES
from everwrite.keys.data_type cimport DataType
from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.hyperloglog.hyperloglog cimport Sketches
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Slice


cdef class HyperLogLogType(DataType):
    """An element is a group of 64 registers."""

    name, traits, name_bytes, value_bytes = "hyperloglog", "joined raw computed", 1, REGISTERS_BYTES
    sketch = "HyperLogLog"
    rule = "HyperLogLog: estimated from the union of all additions that no delete has seen"

    cdef int64_t value_footprint(self, Slice value) noexcept nogil:
        cdef size_t i, used = 0
        for i in range(value.size):
            used += value.data[i] != 0
        return min(2 * used, value.size)

    cdef object value(self, Keyspace keys, int64_t bytes_max):
        cdef bytes key = slice_bytes(keys.loaded_key())
        cdef Slice stored = bytes_slice(key)
        cdef int64_t count = 0
        keys.errors.check(Sketches(keys).count(&stored, 1, &count))
        return count
