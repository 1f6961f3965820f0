"""The tick: all client sockets of a node, served natively."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.server.reactor.connection cimport Connection
from everwrite.server.reactor.shedding cimport Shedding
from everwrite.server.reactor.statistics cimport TalliedConnections
from everwrite.server.redis.commands cimport Command, Family
from everwrite.server.redis.resp cimport Reply
from everwrite.server.util.poller cimport POLL_EVENTS_MAX, PollEvent
from everwrite.util.coding cimport Buffer


@cython.final
cdef class Frontend(TalliedConnections):
    cdef object handler
    cdef object log
    cdef uint8_t* received              # RECEIVE_BYTES, shared by all connections
    cdef PollEvent events[POLL_EVENTS_MAX]
    cdef Buffer handed_args
    cdef Buffer scratch
    cdef uint64_t round_calls[4]
    cdef readonly Shedding shedding
    cdef bint wrote                     # in this tick
    cdef bint round_over                # the round has no time for more commands
    cdef bint took_long                 # the last command may have
    cdef int64_t commit_ns              # what the last commit took
    cdef public bint resolves           # reads of keys with several values go up to the handler

    cdef int _round(self) noexcept nogil
    cdef bint _is_over(self) noexcept nogil
    cdef void _serve(self, int count) noexcept nogil
    cdef bint _rounds(self, int* left) noexcept nogil
    cdef void _finish_round(self) noexcept nogil
    cdef void _receive(self, Connection* c) noexcept nogil
    cdef void _run(self, Connection* c, const uint8_t* data, size_t size) noexcept nogil
    cdef bint _overdue(self, Connection* c) noexcept nogil
    cdef void _refused(self, Connection* c) noexcept nogil
    cdef bint _of_session(self, Connection* c) noexcept nogil
    cdef bint _may_run(self, Connection* c, const uint8_t* data, size_t size) noexcept nogil
    cdef void _execute(self, Connection* c) noexcept nogil
    cdef void _split(self, Connection* c) noexcept nogil
    cdef void _hand_up(self, Connection* c, size_t bytes_max, bint unresolved) noexcept nogil
    cdef void _break_off(self, Connection* c, const char* error) noexcept nogil
    cdef int _answer_handed(self) except -1
