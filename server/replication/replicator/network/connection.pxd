"""One TLS connection with a peer; see connection.pyx."""

cimport cython

from everwrite.server.replication.protocol.wire.outbox cimport Outbox


@cython.final
cdef class PeerConnection:
    cdef readonly object number, tls, scope
    cdef readonly Outbox outbox
    cdef bint resume                    # received messages wait to be handled
    cdef bint suspended                 # it is not read, because its outbox is full
    cdef bint watched                   # its socket is in the poller
    cdef bint _closing
    cdef object _on_taken, _reader, _changed, _input_ended, _input_error
    cdef object _failure                # of sending

    cdef bint send(self, frame) except -1
    cpdef pump(self, double now)
    cdef _write(self, data)
