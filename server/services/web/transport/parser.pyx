"""The parser of HTTP requests; see parser.pxd."""

cimport cython
from libc.string cimport memchr

from collections import deque

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from everwrite.server.services.web.transport.limits import Refused


cdef object _invalid(str why):
    return Refused(400, "bad_request", f"not a valid HTTP/1.1 request: {why}")


@cython.final
cdef class ParsedRequest:
    """A request whose head is complete. Its body may still be arriving."""


@cython.final
cdef class RequestParser:
    """Turns bytes into `requests`, until there is an `error`. The `on_*` methods are the callbacks of httptools."""

    def __cinit__(self, limits):
        self.requests = deque()
        self.limits = limits
        self.target_bytes_max, self.header_bytes_max = limits.target_bytes_max, limits.header_bytes_max
        self.headers_max, self.body_bytes_max = limits.headers_max, limits.body_bytes_max
        self.parser = HttpRequestParser(self)

    @property
    def idle(self):
        """Whether nothing of a request is waiting."""
        return not (self.requests or self.in_head or self.error is not None)

    @property
    def method(self):
        """The method of the request that was parsed last, even in part."""
        return self.parser.get_method().decode()

    cpdef feed(self, bytes data):
        """Parse the next bytes of the connection."""
        while data and self.error is None:
            self.overhead += len(data)
            try:
                self.parser.feed_data(data)
                break
            except HttpParserUpgrade as upgrade:
                # httptools has skipped the body. No upgrade is supported, so parse the request again without it.
                data = self.upgrade_head + data[upgrade.args[0] :]
                self.parser, self.overhead = HttpRequestParser(self), 0
            except HttpParserError as error:
                self.error = error.__context__ if isinstance(error.__context__, Refused) else _invalid(str(error))
        if self.overhead > self.target_bytes_max + self.header_bytes_max and self.error is None:
            self.error = self.limits.headers_too_large()

    def feed_end(self):
        """The client has closed its side."""
        if self.error is None and (self.in_head or self.current is not None):
            self.error = _invalid("the connection ended within it")

    def on_message_begin(self):
        """A request begins."""
        self.in_head = True
        self.target, self.headers, self.header_bytes = b"", [], 0

    def on_url(self, bytes piece not None):
        """Take a piece of the request target."""
        self.target += piece
        if <size_t>len(self.target) > self.target_bytes_max:
            raise self.limits.target_too_long()

    def on_header(self, bytes name not None, bytes value not None):
        """Take a header. Trailers are dropped: they would arrive after the request was authorized."""
        self.header_bytes += len(name) + len(value) + 4
        if self.header_bytes > self.header_bytes_max:
            raise self.limits.headers_too_large()
        if self.in_head:
            if value.endswith(b" ") or value.endswith(b"\t"):
                value = value.rstrip(b" \t")
            self.headers.append((name.lower(), value))

    def on_headers_complete(self):
        """Check the head, and queue the request."""
        cdef ParsedRequest request = ParsedRequest.__new__(ParsedRequest)
        cdef bytes method = self.parser.get_method()
        request.method, request.version = method.decode("ascii"), self.parser.get_http_version()
        request.keep_alive = request.version == "1.1" and self.parser.should_keep_alive()
        request.path, request.query = self.target, b""
        if memchr(<const char*>self.target, c'?', len(self.target)) != NULL:
            request.path, _, request.query = self.target.partition(b"?")
        if not request.path.startswith(b"/") and b"://" in request.path:
            request.path = b"/" + request.path.partition(b"://")[2].partition(b"/")[2]
        request.headers, request.fields, request.body, request.length = self.headers, dict(self.headers), [], 0
        self._check(request)
        if b"upgrade" in request.fields and self.parser.should_upgrade():
            kept = b"".join([b"%s: %s\r\n" % header for header in self.headers if header[0] != b"upgrade"])
            self.upgrade_head = b"%s %s HTTP/%s\r\n%s\r\n" % (method, self.target, request.version.encode(), kept)
            return
        self.in_head = False
        self.current = request
        self.requests.append(request)

    def on_body(self, bytes piece not None):
        """Take a piece of the body."""
        self.overhead = 0
        self.current.received += len(piece)
        if self.current.received > self.body_bytes_max:
            raise self.limits.body_too_large()
        self.current.body.append(piece)

    def on_message_complete(self):
        """The request has ended."""
        if self.current is not None:
            self.current.complete = True
            self.current, self.overhead = None, 0

    cdef int _check(self, ParsedRequest request) except -1:
        """Raise `Refused` for a head that httptools accepts and this server does not, and set `length`."""
        cdef dict fields = request.fields
        if <size_t>len(request.headers) > self.headers_max:
            raise self.limits.headers_too_large()
        if request.version == "1.1":
            if b"host" not in fields:
                raise _invalid("the Host header is missing")
        elif request.version != "1.0":
            raise _invalid(f"HTTP/{request.version} is not supported")
        if len(fields) < len(request.headers):
            names = [name for name, _ in request.headers]
            if names.count(b"host") > 1 or names.count(b"transfer-encoding") > 1:
                raise _invalid("Host or Transfer-Encoding is repeated")
        if not self.target.isascii():
            raise _invalid("the target has bytes that must be percent-encoded")
        if request.method == "CONNECT":
            raise Refused(501, "not_implemented", "CONNECT is not supported")
        if b"transfer-encoding" in fields:
            if fields[b"transfer-encoding"].lower() != b"chunked":
                raise Refused(501, "not_implemented", "the only supported Transfer-Encoding is chunked")
            request.length = None
        elif b"content-length" in fields:
            request.length = int(fields[b"content-length"].lstrip(b"0") or b"0")
            if request.length > self.body_bytes_max:
                raise self.limits.body_too_large()
        return 0
