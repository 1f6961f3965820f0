"""A TLS connection that sends without waiting; see tls_socket.pyx."""

cimport cython

from everwrite.server.common.util.tls_session cimport TlsSession


@cython.final
cdef class TlsSocket:
    cdef readonly int descriptor        # -1 once closed
    cdef readonly bint waiting          # bytes that were written wait for the socket
    cdef readonly object socket
    cdef TlsSession _tls
    cdef bytes _unsent
    cdef Py_ssize_t _sent               # of `_unsent`
    cdef bint _more                     # the socket had as much as was asked for: there may be more in it

    cdef inline bint has_buffered(self) noexcept:
        return self._more or self._tls.ended or self._tls.undecrypted

    cpdef read_now(self, Py_ssize_t size)
    cdef _check_open(self)
    cdef _send(self)
    cdef bint _receive(self, bint discard=*) except -1
