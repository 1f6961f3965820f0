"""Frames of the peer protocol; see codec.pyx."""

cimport cython
from libc.stdint cimport uint8_t

from everwrite.util.coding cimport Buffer


cpdef bytes encode_frame(message)
cpdef decode(body)


@cython.final
cdef class FrameDecoder:
    cdef public size_t limit
    cdef readonly size_t buffered       # the last bytes of `_buffer`, which are not yet handed out as a message
    cdef Buffer _buffer
    cdef object _error

    cdef bint is_ready(self) noexcept
    cpdef feed(self, data)
    cpdef next_message(self)
    cdef inline const uint8_t* _start(self) noexcept
    cdef _fail(self, error)
