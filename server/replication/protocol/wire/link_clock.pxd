"""The age of a connection at both ends; see link_clock.pyx."""

cimport cython
from libc.stdint cimport int64_t


@cython.final
cdef class LinkClock:
    cdef double _opened_at, _heard_at, _peer_opened_at

    cpdef int64_t age_us(self, double now) noexcept
    cpdef int64_t peer_age_us(self, double now) noexcept
