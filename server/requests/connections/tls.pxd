"""TLS on client connections, with Python's `ssl` over memory BIOs, so that building needs no OpenSSL headers.

Invariants: output counts as sent only once the socket has taken its ciphertext; a receive leaves no complete record
behind, since the poller would not report it.
"""

from libc.stdint cimport int64_t

from everwrite.server.requests.connections.connection cimport Connection, SourceKind


cdef inline bint uses_tls(const Connection* c) noexcept nogil:
    return c.socket.source.kind == SourceKind.SOURCE_TLS_CLIENT

# Expect a handshake on a new connection. `provider` is a callable that returns an SSLContext. -1: failed.
# If that has an `on_certificate`, it gets `client` and the peer's certificate before the first command.
cdef int tls_start(Connection* c, void* provider, object client) noexcept
# As connection_send and connection_receive; `size` must exceed a record's 16 KiB.
cdef int tls_send(Connection* c) noexcept with gil
cdef int64_t tls_receive(Connection* c, void* data, size_t size) noexcept nogil
# Send close_notify if the socket takes it, and go on as a plain socket. Must precede the descriptor's close.
cdef void tls_end(Connection* c) noexcept with gil
# Whether the peer has closed its half. With TLS a peek cannot tell, because close_notify comes first.
cdef bint peer_closed(const Connection* c) noexcept nogil
cdef bint tls_in_handshake(const Connection* c) noexcept
