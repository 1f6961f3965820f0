"""Random elements of sets, maps and sorted sets.

Elements are stored in byte order, so a fair choice has to walk them. One walk selects a shuffled pool of an eighth of
the elements, which serves the following draws; each is checked to be still there. A pool that lacks newer elements is
dropped when the collection has grown by an eighth, or after 0.1 ms per element walked. In a collection of more than
65,536 elements each walk covers that many: from a random place at first, and then onwards.

keyspace.pxd has the conventions of operations.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer, Slice


cdef struct Pool           # opaque


@cython.final
cdef class Sampler:
    cdef Keyspace keys
    cdef uint64_t state
    cdef Pool* pools
    cdef size_t pool_bytes     # of their buffers
    cdef uint64_t draws        # from pools
    cdef uint64_t walks
    cdef Slice* names          # of the last draw
    cdef Buffer drawn
    cdef Buffer array

    # A random number from 0 to `limit` - 1.
    cdef uint64_t below(self, uint64_t limit) noexcept nogil
    # Draw up to `count` distinct elements into `names`, in random order, and return how many. The key stays loaded.
    cdef int64_t draw(self, Slice key, int kind, uint64_t count) noexcept nogil
