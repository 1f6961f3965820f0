"""Connections without a socket: they run what another node, or Python, hands in, like a client's commands."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.server.reactor.connection cimport Connection
from everwrite.server.reactor.levels cimport LeveledConnections


cdef class ServedConnections(LeveledConnections):
    cdef object on_served
    cdef uint64_t batches_served        # for other nodes

    # Take commands on; `loops`: the token is the number of a batch of this node itself. False: out of memory.
    cdef bint serve_text(
        self, uint64_t token, int level, int protocol, int64_t timeout_ns, const uint8_t* data, size_t size, bint roams,
        bint loops, bint bypass,
    ) noexcept nogil
    # What became of a batch of this node itself.
    cdef int take_served(self, uint64_t number, bytes replies, bint more, str refused) except -1
    cdef bint _finished(self, const Connection* c) noexcept nogil
    cdef int hand_served(self) except -1
