"""Connections without a socket: they run what another node, or Python, hands in, like a client's commands."""

from everwrite.server.requests.connections.connection cimport BATCH_ACCEPTED, Connection, ServedBatch
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.sockets cimport close_after_output
from everwrite.util.coding cimport Slice


cdef inline void return_batch(Connection* c, int refusal) noexcept nogil:
    """Send the pending command and those behind it back to their sender, with a BatchRefusal."""
    c.batch.refusal = refusal
    close_after_output(c)


cdef inline void abandon_batch(Connection* c) noexcept nogil:
    """Withhold the unconfirmed replies of one that is dropped: their commands' outcome is unknown, not refused."""
    if c.held.spans.size:
        c.output.size = min(c.output.size, c.held.start)
        c.batch.refusal = BATCH_ACCEPTED


# A new one that is ready to run `text`; NULL: out of memory. A level of 0 is the default.
cdef Connection* open_virtual(
    Connections connections, const ServedBatch* batch, int level, int protocol, int bypass, Slice text
) noexcept nogil
# The next replies that one has to hand out, as (loops, token, replies, more, refused, wrote_at); None: there are none.
cdef tuple next_replies(Connections connections)
