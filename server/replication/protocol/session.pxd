"""One replication connection as a state machine; see session.pyx."""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.server.replication.protocol.wire.codec cimport FrameDecoder
from everwrite.server.replication.protocol.failure_detector cimport FailureDetector
from everwrite.server.replication.protocol.wire.link_clock cimport LinkClock


@cython.final
cdef class Session:
    cdef readonly object connection, role, identity, hello
    cdef public object state, reaches
    cdef readonly double opened_at, read_at
    cdef public double heard_at, heartbeat_at, heartbeat_sent_at
    cdef readonly uint64_t bytes_received, bytes_sent
    cdef readonly LinkClock clock
    cdef FailureDetector failure
    cdef FrameDecoder _decoder
    cdef object _reassembler
    cdef dict _transitions              # those of `role`

    cdef inline bint has_input(self) noexcept:
        """Whether bytes were received that are not yet taken as messages."""
        return self._decoder.buffered > 0

    cpdef bint feed(self, double now, data) except -1
    cpdef void held_up(self, double now) noexcept
    cpdef next_message(self)
    cpdef step(self, event)
    cpdef bytes encode(self, message)
    cdef void _note_traffic(self) noexcept
