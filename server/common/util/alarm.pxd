"""A one-shot timer that a poller can watch."""

cimport cython
from libc.stdint cimport int64_t


@cython.final
cdef class Alarm:
    cdef readonly int descriptor        # readable once the time has come; -1 once closed

    # `at_ns`: monotonic; 0 disarms it.
    cdef void set(self, int64_t at_ns) noexcept nogil
    # Drain the descriptor. Returns whether the alarm had fired.
    cdef bint take(self) noexcept nogil
    cdef void close(self) noexcept nogil
