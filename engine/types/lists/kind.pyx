"""Lists in the table of kinds; see keys/data_type.pxd."""

from everwrite.crdt.positions cimport position_valid
from everwrite.crdt.state cimport MAX_KEY
from everwrite.keys.data_type cimport DataType
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Slice


cdef class ListType(DataType):
    """An element is an item, named by its position."""

    name, event_name, packed_max = "sequence", "list", 32
    traits = "positional indexed ranked large listed"
    rule = "sequence: every item that no remove has seen, by position, each with its newest value"

    cdef bint name_fits(self, Slice name) noexcept nogil:
        return name.size <= MAX_KEY and position_valid(name)

    cdef bytes shown_name(self, Slice name):
        return slice_bytes(name).hex().encode()
