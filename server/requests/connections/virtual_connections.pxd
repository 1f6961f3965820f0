"""Connections without a socket: they run what another node, or Python, hands in, like a client's commands."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.util.coding cimport Slice

# A new one that is ready to run `text`; NULL: out of memory. A level or a timeout of 0 is the default.
cdef Connection* open_virtual(
    Connections connections, uint64_t token, int level, int protocol, int flags, int64_t timeout_ns, Slice text
) noexcept nogil
# The next replies that one has to hand out, as (loops, token, replies, more, refused, wrote_at); None: there are none.
cdef tuple next_replies(Connections connections)
