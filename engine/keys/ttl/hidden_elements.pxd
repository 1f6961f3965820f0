"""The elements of KIND_HIDDEN, which hold what is left of a key's ended lifetimes.

The first byte of a name is its *area*; see crdt/state.pxd. Names beyond the kinds go on with a *place*, which
is an origin and a timestamp in big-endian order, and a tag. So a range of time can be found or skipped by one seek.

Thread safety: needs the lock. Functions are about the loaded key, and return a `Status`.
"""

from everwrite.crdt.clock cimport Dot
from everwrite.keys.data_type cimport DataType
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk
from everwrite.util.coding cimport Buffer, Slice, load_u64_big


cdef class HiddenPart(DataType):
    pass


cdef class EndedStatePart(DataType):
    pass


cdef inline Dot place_of(Slice name) noexcept nogil:
    return Dot(load_u64_big(name.data + 1), load_u64_big(name.data + 9))


cdef bint can_hide(int kind) noexcept nogil
cdef int put_place(Buffer* into, int area, Dot place) noexcept nogil
# A walk of KIND_HIDDEN goes on from a place, or with origin 0 from the start of the area.
cdef int seek_hidden(Walk* walk, int area, Dot place) noexcept nogil
# As `walk_next`, within an area.
cdef int next_hidden(Keyspace keys, Walk* walk, int area, Slice* name) noexcept nogil
