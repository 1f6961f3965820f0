"""Connections without a socket: they run what another node, or Python, hands in, like a client's commands."""

from cpython.bytes cimport PyBytes_FromStringAndSize

from everwrite.server.requests.connections.client cimport session_init
from everwrite.server.requests.connections.connection cimport (
    Connection, ServedBatch, connection_free, connection_new, is_open, must_wait, output_retract,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.sockets cimport socket_pause
from everwrite.util.coding cimport Slice, buffer_reserve, put_bytes

cdef enum:
    RESERVED_OUTPUT_BYTES_MAX = 64 << 10


cdef Connection* open_virtual(
    Connections connections, const ServedBatch* batch, int level, int protocol, int bypass, Slice text
) noexcept nogil:
    cdef Connection* c = connection_new(-1, connections.newest_id + 1) if connections.make_room() else NULL
    if c == NULL or put_bytes(&c.input, text.data, text.size) < 0:
        if c != NULL:
            connection_free(c)
        return NULL
    # Saves most reallocations. A failure shows when a reply is written.
    buffer_reserve(&c.output, min(4 * text.size, <size_t>RESERVED_OUTPUT_BYTES_MAX))
    c.batch = batch[0]
    session_init(c, level, protocol, bypass)
    connections.enlist(c)
    connections.account(c)
    connections.make_ready(c)
    return c


cdef tuple next_replies(Connections connections):
    cdef Connection* c
    cdef bint more
    while connections.served.size:
        c = connections.take_served()
        if c.batch.token == 0 or c.held.active:
            continue
        more = is_open(c) and (must_wait(c) or c.lists.ready or c.socket.paused)
        if more and not c.socket.paused:
            continue
        replies = PyBytes_FromStringAndSize(<const char*>c.output.data, c.output.size) if c.output.size else b""
        output_retract(c, 0)
        found = (c.id, c.batch.loops, c.batch.token, replies, more, c.batch.refusal, c.session.wrote_at)
        if more:
            socket_pause(c, False)
            connections.make_ready(c)
        else:
            c.batch.token = 0
            connections.drop(c)
        return found
    return None
