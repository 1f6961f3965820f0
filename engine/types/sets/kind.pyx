"""Sets in the table of kinds; see keys/data_type.pxd."""

from libc.stdint cimport int64_t

from everwrite.crdt.state cimport Element
from everwrite.keys.data_type cimport DataType, text_footprint
from everwrite.util.coding cimport Slice


cdef class SetType(DataType):
    """An element is a member, and its writes are empty."""

    name, traits, value_bytes, packed_max = "set", "named coalesced large listed", 0, 128
    rule = "add-wins set: an element stays unless a remove has seen its add"

    cdef int64_t footprint(self, const Element* element, Slice name) noexcept nogil:
        return text_footprint(name)

    cdef object shown_value(self, Slice value):
        return True
