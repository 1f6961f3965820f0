"""A TLS connection that sends without waiting; see tls_socket.pyx."""

cimport cython


@cython.final
cdef class TlsSocket:
    cdef readonly int descriptor        # -1 once closed
    cdef readonly bint waiting          # bytes that were written wait for the socket
    cdef readonly object socket
    cdef object _received, _encrypted, _tls
    cdef object _tls_read, _tls_write, _put_received, _take_encrypted
    cdef Py_ssize_t _arrived            # bytes of the last read of the socket
    cdef bytes _unsent
    cdef Py_ssize_t _sent               # of `_unsent`
    cdef bint _undecrypted              # the TLS library may have bytes for the next read
    cdef bint _ended
    cdef bint _more                     # the socket had as much as was asked for: there may be more in it

    cdef inline bint has_buffered(self) noexcept:
        return self._more or self._ended or self._undecrypted

    cpdef read_now(self, Py_ssize_t size)
    cdef _check_open(self)
    cdef _send(self)
    cdef _decrypt(self, Py_ssize_t size)
    cdef bint _receive(self) except -1
