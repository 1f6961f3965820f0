"""The frames that wait on one peer connection; see outbox.pyx."""

cimport cython
from libc.stdint cimport int64_t

from everwrite.server.replication.protocol.wire.send_window cimport SendWindow


@cython.final
cdef class Outbox:
    cdef readonly int64_t size
    cdef bint _greeted, _closing
    cdef SendWindow _window
    cdef object _control, _rest
    cdef dict _queues, _lanes

    cdef bint bypass(self, int64_t size, bint urgent) noexcept
    cpdef put(self, frame)
    cpdef bint is_full(self) except -1
    cpdef take(self, double now)
    cdef _take_bulk(self, double now, list pieces, int64_t room)
    cdef tuple _next_turn(self)
    cdef _pop(self, series, int64_t size)
