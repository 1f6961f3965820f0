"""The socket of a connection. Knows bytes, not commands.

Its state only advances: open, closing, lingering, dead.
"""

from libc.stdint cimport int64_t

from everwrite.server.requests.connections.connection cimport (
    LINGER_BYTES_MAX, Connection, ConnectionState, SourceKind, is_open, unix_ns,
)


cdef extern from "<sys/socket.h>" nogil:
    ssize_t send(int descriptor, const void* data, size_t size, int flags)
    int shutdown(int descriptor, int how)
    int MSG_NOSIGNAL, MSG_DONTWAIT, SHUT_RD


cdef inline void close_after_output(Connection* c) noexcept nogil:
    """Run no further command, and close the connection once its output is sent."""
    if is_open(c):
        c.socket.state = ConnectionState.CONNECTION_CLOSING


cdef inline void socket_dismiss(Connection* c) noexcept nogil:
    c.socket.dismissed = True


cdef inline void socket_pause(Connection* c, bint paused) noexcept nogil:
    c.socket.paused = paused


cdef inline void socket_use_tls(Connection* c, bint tls) noexcept nogil:
    c.socket.source.kind = SourceKind.SOURCE_TLS_CLIENT if tls else SourceKind.SOURCE_CLIENT


cdef inline void note_activity(Connection* c, int64_t now_ns) noexcept nogil:
    """Bytes have been sent or received."""
    c.socket.active_ns, c.socket.full_ns = now_ns, 0


cdef inline void note_full_input(Connection* c, int64_t now_ns) noexcept nogil:
    c.socket.full_ns = c.socket.full_ns or now_ns


cdef inline bint discard_input(Connection* c, size_t count) noexcept nogil:
    """Count bytes that a lingering connection has received. Returns whether it may go on lingering."""
    c.socket.discarded += count
    return c.socket.discarded <= LINGER_BYTES_MAX


cdef inline void measure_input_age(Connection* c) noexcept nogil:
    if c.socket.stamped:
        c.socket.age_ns = unix_ns() - c.socket.arrived_ns if c.socket.arrived_ns else 0


cdef inline void forget_input_age(Connection* c) noexcept nogil:
    """Its input has waited for another reason than overload."""
    c.socket.arrived_ns = c.socket.age_ns = 0


# Set up an accepted socket, and have `poller` watch it. -1: failed.
cdef int socket_start(Connection* c, int poller, bint clustered, bint sentinel) noexcept nogil
cdef int socket_watch(Connection* c, int poller, int interest) noexcept nogil      # -1: failed
# Shut this half down, and wait for the peer's.
cdef void socket_linger(Connection* c) noexcept nogil
cdef void socket_close(Connection* c) noexcept nogil

# One send(2) of what waits. 1: all sent, 0: the socket is full, -1: the connection is gone.
cdef int connection_send(Connection* c) noexcept nogil
# So many more bytes of the output have been sent. Returns whether that was all.
cdef bint socket_advance(Connection* c, size_t count) noexcept nogil
# One recv(2). The number of bytes, 0 when there are none now, -1 at the end or on failure.
cdef int64_t connection_receive(Connection* c, void* data, size_t size) noexcept nogil
# From now on note when its input arrives.
cdef void connection_stamp(Connection* c) noexcept nogil

cdef bint socket_ended(int descriptor) noexcept nogil          # the peer is gone and has sent nothing more
cdef bint socket_broken(int descriptor) noexcept nogil         # nothing can be sent to the peer any more
cdef int listener_accept(int listener) noexcept nogil          # a non-blocking descriptor, or -1 with errno
cdef void socket_refuse(int descriptor, const char* reply) noexcept nogil          # best effort, then close
