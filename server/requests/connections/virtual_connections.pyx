"""Connections without a socket: they run what another node, or Python, hands in, like a client's commands."""

from libc.stdint cimport int64_t, uint64_t

from cpython.bytes cimport PyBytes_FromStringAndSize

from everwrite.server.requests.connections.connection cimport (
    Connection, ConnectionState, connection_free, connection_new, must_wait,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.util.coding cimport Slice, buffer_reserve, put_bytes

from everwrite.server.replication.protocol.request_flags import WOULD_DEFER

cdef enum:
    RESERVED_OUTPUT_BYTES_MAX = 64 << 10


cdef Connection* open_virtual(
    Connections connections, uint64_t token, int level, int protocol, int flags, int64_t timeout_ns, Slice text
) noexcept nogil:
    cdef Connection* c = connection_new(-1, connections.newest_id + 1) if connections.make_room() else NULL
    if c == NULL or put_bytes(&c.input, text.data, text.size) < 0:
        if c != NULL:
            connection_free(c)
        return NULL
    # Saves most reallocations. A failure shows when a reply is written.
    buffer_reserve(&c.output, min(4 * text.size, <size_t>RESERVED_OUTPUT_BYTES_MAX))
    c.token = token
    c.level = level
    c.protocol = protocol
    c.flags = flags
    c.timeout_ns = timeout_ns
    connections.without_socket += 1
    connections.enlist(c)
    connections.account(c)
    connections.make_ready(c)
    return c


cdef tuple next_replies(Connections connections):
    cdef Connection* c
    cdef bint more
    while connections.served.size:
        connections.served.size -= 1
        c = connections.served.items[connections.served.size]
        c.served = False
        if c.token == 0 or c.held:
            continue
        more = c.state == ConnectionState.CONNECTION_OPEN and (must_wait(c) or c.ready or c.paused)
        if more and not c.paused:
            continue
        refused = "" if not c.refused else WOULD_DEFER if c.would_defer else "this node does not serve the key"
        replies = PyBytes_FromStringAndSize(<const char*>c.output.data, c.output.size) if c.output.size else b""
        c.output.size = 0
        found = (c.loops, c.token, replies, more, refused, c.wrote_at)
        if more:
            c.paused = False
            connections.make_ready(c)
        else:
            c.token = 0
            connections.drop(c)
        return found
    return None
