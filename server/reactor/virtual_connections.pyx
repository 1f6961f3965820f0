"""Connections without a socket: they run what another node, or Python, hands in, like a client's commands."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE

from everwrite.server.reactor.caching cimport BYPASS_ALWAYS, BYPASS_NONE
from everwrite.server.reactor.connection cimport Connection, ConnectionState, connection_free, connection_new, must_wait
from everwrite.server.reactor.levels cimport LeveledConnections
from everwrite.util.coding cimport put_bytes


cdef class ServedConnections(LeveledConnections):
    """Connections of which some have no socket.

    `on_served(token, replies, more, refused, wrote_at)` gets what `serve_forward` was asked for; `wrote_at` is the mask
    of the members that ran forwarded writes among it, with its last piece.
    """

    def serve_forward(self, uint64_t token, int level, int protocol, int64_t timeout_ns, bytes text not None, *,
                      bint roams=False, bint bypass=False):
        """Run commands as a client's, at this level, each waiting at most `timeout_ns`; 0: the default of either.

        `on_served(token, replies, more, refused, wrote_at)` is called once or several times, not before this returns;
        the last time with `more` False. `refused` isn't empty when the commands without a reply were not run. With
        `roams` commands of keys elsewhere are forwarded; else they, and those after them, are refused. With `bypass`
        nothing is answered from the cache. Returns False when nothing can be taken on now. A `tick` does the work: call
        it soon.
        """
        if self.draining or self.closed or self.buffer_bytes > self.buffer_bytes_max:
            return False
        return self.serve_text(
            token, level, protocol, timeout_ns,
            <const uint8_t*>PyBytes_AS_STRING(text), PyBytes_GET_SIZE(text), roams, False, bypass,
        )

    cdef bint serve_text(
        self, uint64_t token, int level, int protocol, int64_t timeout_ns, const uint8_t* data, size_t size, bint roams,
        bint loops, bint bypass,
    ) noexcept nogil:
        cdef Connection* c = connection_new(-1, self.newest_id + 1) if self.make_room() else NULL
        if c == NULL or put_bytes(&c.input, data, size) < 0:
            if c != NULL:
                connection_free(c)
            return False
        c.token = token
        c.level = level
        c.protocol = protocol
        c.timeout_ns = timeout_ns
        c.roams = roams
        c.loops = loops
        c.bypass = BYPASS_ALWAYS if bypass else BYPASS_NONE
        self.without_socket += 1
        self.batches_served += not (roams or loops)
        self.enlist(c)
        self.account(c)
        self.make_ready(c)
        return True

    cdef int take_served(self, uint64_t number, bytes replies, bint more, str refused) except -1:
        return 0

    cdef bint _finished(self, const Connection* c) noexcept nogil:
        """Whether a connection without a socket has nothing more to say."""
        return c.state != ConnectionState.CONNECTION_OPEN or not (must_wait(c) or c.ready or c.paused)

    cdef int hand_served(self) except -1:
        """Hand out the replies of the connections without a socket, as far as there are any."""
        cdef Connection* c
        cdef uint64_t token, wrote_at
        cdef bint more, loops
        while self.served.size:
            self.served.size -= 1
            c = self.served.items[self.served.size]
            c.served = False
            if c.token == 0 or c.held:
                continue
            more = not self._finished(c)
            if more and not c.paused:
                continue
            refused = "" if not c.refused else "this node doesn't answer for the key"
            replies = PyBytes_FromStringAndSize(<const char*>c.output.data, c.output.size) if c.output.size else b""
            c.output.size = 0
            token, loops, wrote_at = c.token, c.loops, c.wrote_at
            if more:
                c.paused = False
                self.make_ready(c)
            else:
                c.token = 0
                self.drop(c)
            if loops:
                self.take_served(token, replies, more, refused)
            else:
                self.on_served(token, replies, more, refused, wrote_at)
        return 0
