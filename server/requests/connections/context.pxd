"""What a command takes along to the node that runs it, besides the level and deadline of its batch.

In a batch with FLAG_CONTEXT each command has one more argument in front of its name: the database id (varint), the
user (slice), and, in a session, a byte 1 and the token's vector. A command in a session is answered with an array of
its reply and the vector that it has seen; with an integer if it has to wait for the token first; or with an error.
"""

from libc.stdint cimport uint8_t

from everwrite.crdt.clock cimport Vector
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport FLAG_CONTEXT, Connection
from everwrite.util.coding cimport Buffer, Slice


cdef inline bint has_context(const Connection* c) noexcept nogil:
    """Whether the connection's commands have to be forwarded with a context."""
    return c.session.causal or c.session.database or c.session.user.size


cdef inline bint carries_contexts(const Connection* c) noexcept nogil:
    """Whether each of its commands comes with its own context."""
    return c.batch.flags & FLAG_CONTEXT


# Append the command that `parsed` holds, with the context of `c` unless that is NULL. Nonzero: out of memory.
cdef int put_command(Buffer* out, const Connection* c, const Parser* parsed) noexcept nogil
# Remove the context from a parsed command and return it. Empty: there is no command behind it.
cdef Slice strip_context(Parser* parsed) noexcept nogil
# Make a context the connection's. False: it is malformed, or memory is short.
cdef bint adopt_context(Connection* c, Slice context) noexcept nogil
# Append a vector as origin and timestamp, 16 bytes each. Nonzero: out of memory.
cdef int put_vector(Buffer* out, const Vector* vector) noexcept nogil
# Raise the connection's token to such an encoding. False: it is malformed, or memory is short.
cdef bint raise_token(Connection* c, const uint8_t* data, size_t size) noexcept nogil
