"""TLS on client connections; see tls.pxd."""

cimport cython
from cpython.buffer cimport PyBUF_READ
from cpython.bytes cimport PyBytes_AS_STRING
from cpython.memoryview cimport PyMemoryView_FromMemory
from libc.errno cimport EAGAIN, EINTR, errno
from libc.stdint cimport int64_t
from libc.string cimport memcpy

from everwrite.server.common.util.poller cimport pollfd
from everwrite.server.common.util.tls_session cimport RECORD_BYTES, TlsSession
from everwrite.server.requests.connections.connection cimport Connection, output_waiting
from everwrite.server.requests.connections.sockets cimport (
    MSG_DONTWAIT, MSG_NOSIGNAL, SHUT_RD, connection_receive, send, shutdown, socket_advance, socket_ended,
    socket_use_tls,
)

import logging
import ssl


cdef extern from "<poll.h>" nogil:
    int poll(pollfd* descriptors, unsigned long count, int timeout_ms)
    short POLLRDHUP

cdef enum:
    HANDSHAKE_RECORD = 22
    ENCRYPT_BYTES = 64 << 10
    ENCRYPTS_MAX = 16                   # per send, so that other clients get their turn
    CONTROL_BYTES_MAX = 256 << 10       # of handshake messages and alerts that the client has not read

cdef object logger = logging.getLogger("everwrite.server")
# By descriptor; the GIL protects it.
cdef dict sessions = {}


@cython.final
cdef class _Session:
    cdef TlsSession tls
    cdef bytes ciphertext               # taken from `tls`; the socket has it up to `offset`
    cdef Py_ssize_t offset
    cdef size_t covered                 # bytes of the connection's output that are encrypted but not sent
    cdef bint greeted
    cdef object client
    cdef object on_certificate          # None once it was called

    def __cinit__(self, context, client):
        self.client, self.on_certificate = client, getattr(context, "on_certificate", None)
        self.tls = TlsSession(context, server_side=True)
        self.ciphertext = b""

    cdef int flush(self, int descriptor) except -2:
        """Send ciphertext. 1: all is sent, 0: the socket is full, -1: the connection is gone."""
        cdef ssize_t count
        cdef const char* start
        cdef size_t size
        while True:
            if self.offset == len(self.ciphertext):
                self.ciphertext = self.tls.output() if self.tls.output_bytes() else b""
                self.offset = 0
                if not self.ciphertext:
                    return 1
            start = PyBytes_AS_STRING(self.ciphertext) + self.offset
            size = len(self.ciphertext) - self.offset
            count = send(descriptor, start, size, MSG_NOSIGNAL | MSG_DONTWAIT)
            if count < 0:
                return 0 if errno == EAGAIN or errno == EINTR else -1
            self.offset += count

    cdef int send_output(self, Connection* c) except -2:
        cdef int flushed, _i
        cdef size_t covered
        for _i in range(ENCRYPTS_MAX):
            if self.covered == 0 and output_waiting(c):
                self.covered = min(output_waiting(c), <size_t>ENCRYPT_BYTES)
                self.tls.write(PyMemoryView_FromMemory(<char*>c.output.data + c.socket.sent, self.covered, PyBUF_READ))
            flushed = self.flush(c.socket.source.descriptor)
            if flushed <= 0:
                return flushed
            covered, self.covered = self.covered, 0
            if socket_advance(c, covered):
                return 1
        return 0

    cdef int64_t decrypt(self, Connection* c, char* data, size_t count, size_t size) except -2:
        """Replace `count` bytes of ciphertext at `data` by at most `size` of plaintext. Returns how many, or -1."""
        if self.tls.ended or not (self.greeted or data[0] == HANDSHAKE_RECORD):
            return -1
        self.greeted = True
        cdef bytes plaintext = self.tls.decrypt(PyMemoryView_FromMemory(data, count, PyBUF_READ))
        if self.on_certificate is not None and self.tls.established:
            on_certificate, self.on_certificate = self.on_certificate, None
            on_certificate(self.client, self.tls.getpeercert())
        if self.tls.error is not None:
            logger.debug("TLS with %s failed: %s [event=tls_failed]", (<bytes>c.socket.peer).decode(), self.tls.error)
        if <size_t>len(plaintext) > size or self.tls.output_bytes() > CONTROL_BYTES_MAX:
            return -1
        if self.tls.ended:
            if not plaintext:
                return -1
            # The poller then reports the end, even if the client keeps its socket open.
            shutdown(c.socket.source.descriptor, SHUT_RD)
        memcpy(data, PyBytes_AS_STRING(plaintext), len(plaintext))
        return len(plaintext)

    cdef int end(self, int descriptor) except -2:
        self.tls.close()
        # After a failure this sends the alert that tells the client why.
        return self.flush(descriptor)


cdef int tls_start(Connection* c, void* provider, object client) noexcept:
    try:
        sessions[c.socket.source.descriptor] = _Session((<object>provider)(), client)
    except Exception:   # unhandled, it would return 0 and leave the connection in plaintext
        logger.exception("cannot start TLS for a client [event=tls_failed]")
        return -1
    socket_use_tls(c, True)
    return 0


cdef int tls_send(Connection* c) noexcept with gil:
    try:
        return (<_Session>sessions[c.socket.source.descriptor]).send_output(c)
    except (MemoryError, ssl.SSLError):
        return -1


cdef int64_t _decrypt(Connection* c, char* data, size_t count, size_t size) noexcept with gil:
    try:
        return (<_Session>sessions[c.socket.source.descriptor]).decrypt(c, data, count, size)
    except (MemoryError, ssl.SSLError):
        return -1


cdef int64_t tls_receive(Connection* c, void* data, size_t size) noexcept nogil:
    # These bytes may complete a record that began earlier, so leave room for one.
    cdef int64_t count = connection_receive(c, data, size - RECORD_BYTES)
    return _decrypt(c, <char*>data, count, size) if count > 0 else count


cdef void tls_end(Connection* c) noexcept with gil:
    socket_use_tls(c, False)
    if sessions is not None:    # None while the interpreter exits
        (<_Session>sessions.pop(c.socket.source.descriptor)).end(c.socket.source.descriptor)


cdef bint peer_closed(const Connection* c) noexcept nogil:
    cdef pollfd watched
    if not uses_tls(c):
        return socket_ended(c.socket.source.descriptor)
    watched.fd = c.socket.source.descriptor
    watched.events = POLLRDHUP
    watched.revents = 0
    return poll(&watched, 1, 0) > 0


cdef bint tls_in_handshake(const Connection* c) noexcept:
    return uses_tls(c) and not (<_Session>sessions[c.socket.source.descriptor]).tls.established
