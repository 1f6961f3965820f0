"""Commands that a node leaves undone while it has more to do than it can: overdue ones, and those of low priority."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.buckets cimport Buckets
from everwrite.server.requests.connections.connection cimport Connection


@cython.final
cdef class Shedding:
    cdef Buckets priorities
    cdef readonly bint active       # some keys have a low priority
    cdef int64_t client_ns          # how long clients wait that don't say, 0: not known
    cdef int64_t after_ns
    cdef int64_t limit_ns           # what of that holds now, INT64_MAX: nothing is refused for its priority
    cdef bint in_hurry
    cdef readonly uint64_t refused  # for their priority

    # Have a connection tell how long its commands have waited, if that matters.
    cdef void watch(self, Connection* c) noexcept nogil
    # Why the command that a connection's parser holds isn't run, after it has waited `age_ns`; NULL: it is.
    cdef const char* refusal(self, const Connection* c) noexcept nogil
    cdef void _arrange(self) noexcept nogil
