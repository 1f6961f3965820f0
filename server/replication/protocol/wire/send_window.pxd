"""Flow control for the bulk data of one connection; see send_window.pyx."""

cimport cython
from libc.stdint cimport int64_t


@cython.final
cdef class SendWindow:
    cdef public int64_t size, sent
    cdef int64_t _probed, _received
    cdef double _received_at, _base_rtt, _base_rtt_at
    cdef bint _draining
    cdef object _probes

    cpdef bint is_open(self) noexcept
    cpdef int64_t chunk_bytes(self) noexcept
    cpdef probe(self, double now)
