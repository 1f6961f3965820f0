"""Pushes and pops at the ends of a sequence, without an iterator for most of them.

Finding an end costs a seek in every table, and a queue leaves a run of deletion markers there. The outermost positions
of recently used sequences are therefore cached. An entry is tagged with the checksum of the sequence's live items, so
any other change (replicated, rolled back, in the middle) invalidates it without being told.

keyspace.pxd has the conventions of operations.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer, Slice


cdef struct Ends           # opaque


@cython.final
cdef class Deques:
    cdef Keyspace keys
    cdef Ends* cache
    cdef Ends* peeked
    cdef bint peeked_back
    cdef size_t peeked_count
    cdef Slice* positions
    cdef Buffer array
    cdef Buffer scratch
    cdef Buffer name

    # Push each value in turn, as one update. Returns the new length.
    cdef int64_t push(self, Slice key, bint back, const Slice* values, size_t count) noexcept nogil
    # Find up to `count` items at one end, and return how many there are. `value` and `drop` must follow directly.
    cdef int64_t peek(self, Slice key, bint back, uint64_t count) noexcept nogil
    # The value of a peeked item, counted from the end; valid until the next call.
    cdef int value(self, size_t index, Slice* value) noexcept nogil
    # Remove the peeked items, as one update.
    cdef int drop(self) noexcept nogil
