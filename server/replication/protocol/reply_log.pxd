"""The recent replies of leaders to forwarded writes. They travel with the log's batches, and are kept in memory.

Invariant: a node that got a leader's batch has the replies to all commands that the leader had run before, except those
up to a timestamp that it knows.
"""

cimport cython
from libc.stdint cimport uint32_t, uint64_t

from everwrite.util.coding cimport Buffer, Slice


@cython.final
cdef class ReplyWindow:
    cdef object chunks                  # a deque of (time, the leader's newest timestamp, records)
    cdef size_t size
    cdef uint64_t added                 # chunks so far
    cdef uint64_t lost, upto            # it has the replies of all writes in (lost, upto]

    cdef add(self, double now, double seconds, uint64_t upto, bytes records)


@cython.final
cdef class ReplyLog:
    cdef object store
    cdef double seconds
    cdef Buffer pending
    cdef bint incomplete                # a record was dropped for lack of memory
    cdef ReplyWindow own
    cdef dict windows                   # by the leader's origin

    # Record the reply to command `index` of a request, which ran at `timestamp`. An empty one is unknown.
    cdef void record(self, uint64_t request, uint32_t index, uint64_t timestamp, Slice reply) noexcept nogil
    # `Batch.replies` for a link that has been sent `sent[0]` chunks.
    cdef tuple attachment(self, double now, uint64_t* sent)
    cpdef receive(self, double now, origin, tuple attachment)
    cdef _close_chunk(self, double now)
