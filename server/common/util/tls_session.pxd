"""The TLS state of one connection; see tls_session.pyx."""

cimport cython

cdef enum:
    RECORD_BYTES = 16 << 10             # the most plaintext in one record


@cython.final
cdef class TlsSession:
    cdef readonly bint established      # the handshake is complete
    cdef readonly bint ended            # no more input will come: the peer has closed, or TLS has failed
    cdef readonly object error          # the `ssl.SSLError` that ended it, or None
    cdef bint undecrypted               # input may wait for `read`
    cdef Py_ssize_t _fed                # bytes of the last `feed`
    cdef object _tls, _incoming, _outgoing
    cdef object _read, _write, _put_input, _take_output

    cdef feed(self, data)
    cdef handshake(self)
    cdef bytes read(self, Py_ssize_t size)
    cpdef bytes decrypt(self, data)
    cpdef write(self, data)
    cpdef bytes output(self)
    cdef Py_ssize_t output_bytes(self) except -1
    cpdef close(self)
