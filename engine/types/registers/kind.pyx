"""Multi-value registers, flags, and max and min registers in the table of kinds; see keys/data_type.pxd."""

from libc.stdint cimport int64_t

from everwrite.crdt.kind_traits cimport DATA_TYPES
from everwrite.crdt.state cimport KIND_STRING, Element, head_string_live
from everwrite.keys.data_type cimport DataType, writes_footprint
from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.registers.registers cimport extreme_shown
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Slice, empty_slice
from everwrite.util.status cimport check


cdef class MultiType(DataType):
    """One element with an empty name, as all of these have. Each of its writes is a value."""

    name, redis_name, traits, name_bytes = "multi", "string", "joined replaced", 0
    rule = "multi-value register: every value that no later write has seen"

    cdef int64_t footprint(self, const Element* element, Slice name) noexcept nogil:
        return writes_footprint(element)

    cdef object value(self, Keyspace keys, int64_t bytes_max):
        cdef size_t i
        check(keys.load_element(self.kind, empty_slice()))
        values = [slice_bytes(keys.element.dots[i].value) for i in range(keys.element.size)]
        if keys.has_policies and head_string_live(&keys.head):
            values.append((<DataType>DATA_TYPES[<int>KIND_STRING]).value(keys, bytes_max))
        return values


cdef class FlagType(DataType):
    """The key exists while the flag is enabled."""

    name, name_bytes, value_bytes, packed_max = "flag", 0, 0, 1
    rule = "flag: enabled while an enabling is left that no disabling has seen"

    cdef object value(self, Keyspace keys, int64_t bytes_max):
        return True


cdef class MaxType(DataType):
    """A write is a signed 64-bit number."""

    name, traits, name_bytes, value_bytes, packed_max = "max", "joined", 0, 8, 1
    rule = "max register: the largest value that no delete has seen"

    cdef object value(self, Keyspace keys, int64_t bytes_max):
        check(keys.load_element(self.kind, empty_slice()))
        return extreme_shown(&keys.element, self.kind)


cdef class MinType(MaxType):
    """The min register. It differs from the max register only in `extreme_shown`."""

    name, rule = "min", "min register: the smallest value that no delete has seen"
