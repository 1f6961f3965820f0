"""The string and its bit writes in the table of kinds; see keys/data_type.pxd."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.state cimport BITS_NAME, BITS_WORD, KIND_STRING, MAX_VALUE, Element
from everwrite.keys.data_type cimport DataType, writes_footprint
from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.strings.bit_writes cimport show_with_bits
from everwrite.types.strings.strings cimport op_get, op_set
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Buffer, Reader, Slice, empty_slice, get_slice, load_u32_big, put_slice, reader_left
from everwrite.util.status cimport Status, check


cdef class StringType(DataType):
    """The string. It lives in the head of its key, so the merge core and the fast path handle it themselves."""

    name, traits, name_bytes = "string", "whole replaced", 0

    cdef int read_whole(self, Keyspace keys, Slice key, size_t limit, Buffer* into) noexcept nogil:
        cdef Slice value
        cdef int status = op_get(keys, key, &value)
        return status if status <= 0 else put_slice(into, empty_slice()) or put_slice(into, value) or 1

    cdef int write_whole(self, Keyspace keys, Slice key, Reader* pairs) noexcept nogil:
        """As its bucket's policy says."""
        cdef Slice name = get_slice(pairs), value = get_slice(pairs), old
        cdef bint found
        if reader_left(pairs) or name.size:
            return Status.ERR_DECODE
        return min(op_set(keys, key, value, 0, 0, &old, &found), 0) or 1

    cdef object value(self, Keyspace keys, int64_t bytes_max):
        cdef Slice value
        check(show_with_bits(keys, &value))
        return slice_bytes(value)


cdef class BitsPart(DataType):
    """The bit writes of a string; see bit_writes.pxd."""

    part_of, traits, value_bytes = KIND_STRING, "large", 16

    cdef bint name_fits(self, Slice name) noexcept nogil:
        return name.size == BITS_NAME and <uint64_t>load_u32_big(name.data) * BITS_WORD < MAX_VALUE

    cdef int64_t footprint(self, const Element* element, Slice name) noexcept nogil:
        return writes_footprint(element)
