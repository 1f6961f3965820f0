"""The part of an HTTP connection that runs in callbacks, while its task sleeps in the lobby."""

cimport cython
from libc.errno cimport EAGAIN, errno
from posix.unistd cimport read, write

from everwrite.server.services.web.transport.parser cimport ParsedRequest, RequestParser

from everwrite.server.services.web.transport.connection_slots import Standing
from everwrite.server.services.web.transport.responses import encode_reply
from everwrite.server.services.web.transport.wire import READ_BYTES

# How long the lobby waits for the rest of a small request: many clients send head and body separately.
cdef double REST_SECONDS = 0.05
cdef char received[16384]
cdef object IDLE = Standing.IDLE, BUSY = Standing.BUSY


@cython.final
cdef class FastLane:
    """Offers a connection's requests to the server's fast path, one at a time, and sends the responses.

    `on_failure(request, exception)` reports a defect and returns the response for it.
    """

    cdef public bint closing            # the connection's last response has been written
    cdef public double renew_at         # when to move the deadline of an idle connection again
    cdef public object on_response      # wakes the connection's task, if that waits outside the lobby
    cdef object server, lobby, wire, place, on_failure, offer, responder, address
    cdef dict responses
    cdef bytes response                 # that waits for the end of the lobby's round
    cdef RequestParser parser
    cdef ParsedRequest request          # that the fast path is serving
    cdef ParsedRequest declined         # by the fast path
    cdef double keep_alive_seconds

    def __cinit__(self, server, wire, place, on_failure):
        self.server, self.lobby, self.wire, self.place, self.on_failure = server, server.lobby, wire, place, on_failure
        self.offer, self.responder = server.fast_path.start, self.respond
        self.address = "{}:{}".format(*wire.client or ("unknown", 0))
        self.responses = server.counters.responses
        self.parser = wire.parser
        self.keep_alive_seconds = server.limits.keep_alive_seconds

    @property
    def busy(self):
        """Whether the fast path owes a response."""
        return self.request is not None

    def on_readable(self):
        """The lobby's callback. Returns whether the connection's task has to take over."""
        cdef RequestParser parser = self.parser
        cdef ParsedRequest request
        cdef double now
        self._read()
        if self.request is not None or parser.error is not None or parser.in_head or self.wire.ended:
            return True
        if len(parser.requests) != 1:
            return bool(parser.requests)
        if self.place.standing is not IDLE:
            return True
        request = parser.requests[0]
        self.place.since = now = self.lobby.now
        if not request.complete:
            if request.length is None or request.length > READ_BYTES or b"expect" in request.fields:
                return True
            self.place.waiting.deadline = min(self.place.waiting.deadline, now + REST_SECONDS)
            self.renew_at = 0
            return False
        if now >= self.renew_at and not self.server.closing:
            # Moving a deadline for every request would be a good part of its cost.
            self.place.waiting.deadline = now + self.keep_alive_seconds
            self.renew_at = now + self.keep_alive_seconds / 10
        if not self.start(request):
            return True
        parser.requests.clear()
        return False

    cdef int _plain_descriptor(self) except -2:
        """The socket, unless it is closed or has TLS. Calling `Wire` for the usual case would cost a tenth more."""
        descriptor = self.wire.descriptor
        return -1 if descriptor is None or self.wire.tls is not None else descriptor

    cdef int _read(self) except -1:
        cdef int descriptor = self._plain_descriptor()
        cdef ssize_t count = read(descriptor, received, sizeof(received)) if descriptor >= 0 else 0
        if count > 0:
            self.parser.feed(received[:count])
        elif count < 0 and errno != EAGAIN:
            self.wire.ended = True
            self.parser.feed_end()
        else:
            self.wire.read_now()
        return 0

    cpdef bint start(self, ParsedRequest request) except -1:
        """Offer a request to the fast path. Returns whether it was taken."""
        standing = self.place.standing
        if request is self.declined or not request.complete or (standing is not IDLE and standing is not BUSY):
            self.declined = None
            return False
        self.request, self.place.serving = request, True
        try:
            if self.offer(request, self.wire.certified, self.address, self.responder):
                return True
        except Exception as error:
            self.respond(error)
            return True
        self.request, self.place.serving = None, False
        self.declined = request if standing is IDLE else None
        return False

    def respond(self, reply):
        """Send the fast path's response, or a 500 for its exception. The reactor calls this, so it must not raise."""
        cdef ParsedRequest request = self.request
        self.request, self.place.serving = None, False
        if isinstance(reply, Exception):
            reply = self.on_failure(request, reply)
        status = reply[0]
        self.responses[status] = self.responses.get(status, 0) + 1
        self.closing = not request.keep_alive or self.server.closing
        self.response = encode_reply(reply, request.method, self.closing)
        if self.lobby.in_round:
            self.lobby.senders.append(self.send)
        else:
            self.send()

    cpdef send(self):
        """Send the response that `respond` has prepared."""
        cdef bytes data = self.response
        cdef int descriptor = self._plain_descriptor()
        cdef ssize_t count = write(descriptor, <const char*>data, len(data)) if descriptor >= 0 else 0
        self.response = None
        if count < len(data):
            self.wire.write_now(data[max(count, 0) :])
        if self.on_response is not None:
            self.on_response()
        elif (self.closing or self.wire.unsent) and self.wire.descriptor is not None:
            self.lobby.release(self.wire.descriptor)
