"""When the writes that a node of a sharded region has gathered for several leaders leave. Sans-I/O.

A batch costs its leader and a follower an fsync each, however few writes it has. Leaders that are fed independently
get ever smaller batches, since the fastest is answered first. So under load the batches leave together, as a wave, and
the next wave waits for the answers to this one and, briefly, for the clients that these have released.
"""

cimport cython
from libc.stdint cimport int64_t

cdef enum:
    # The longest that writes wait for the answer to an earlier batch.
    GATHER_NS = 20_000_000


@cython.final
cdef class Waves:
    # Times are monotonic nanoseconds.
    cdef readonly int64_t began_ns      # when the last wave left
    cdef readonly int64_t until_ns      # when the next one leaves at the latest; 0: at once
    cdef size_t batches                 # of the last wave
    cdef size_t unanswered              # batches of the last wave
    cdef size_t clients                 # with writes in the last wave
    cdef public size_t gathered         # clients with writes for the next one
    cdef size_t expected                # for the next one; known with the first answer

    cpdef void depart(self, int64_t now, size_t batches, size_t commands) noexcept
    cpdef bint holds(self, int64_t now, size_t unanswered) noexcept
