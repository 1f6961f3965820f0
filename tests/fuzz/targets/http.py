"""HTTP framing: an input is the bytes of a connection. However they are split, the same requests must be parsed."""

from everwrite.server.services.web.transport.limits import Limits
from everwrite.server.services.web.transport.parser import RequestParser
from tests.fuzz.harness import no_logged_errors
from tests.support.http import CHUNKED, GET, PUT, echo, serve_bytes

LIMITS = Limits(body_bytes_max=256, headers_max=8)
HEADERS = [
    b"Connection: close\r\n",
    b"Connection: upgrade\r\nUpgrade: h2c\r\n",
    b"Expect: 100-continue\r\n",
    b"Trailer: x\r\n",
]
WORDS = [
    *HEADERS,
    b"Content-Length: 1\r\n",
    b"Transfer-Encoding: chunked\r\n",
    b"HTTP/1.0",
    b"HEAD",
    b"CONNECT",
    b"://",
]


def seeds():
    yield GET + PUT + CHUNKED
    for header in HEADERS:
        yield from (GET + request.replace(b"Host", header + b"Host") for request in (GET, PUT, CHUNKED))


def _parsed(pieces):
    parser = RequestParser(LIMITS)
    for piece in pieces:
        parser.feed(piece)
    parser.feed_end()
    whole = [each for each in parser.requests if each.complete]
    for request in whole:
        assert request.length in (None, sum(map(len, request.body)))
    return [
        (each.method, each.path, each.query, each.headers, b"".join(each.body)) for each in whole
    ], parser.error is None


def check(data):
    size = 1 + sum(data) % 16
    requests, valid = _parsed([data])
    assert _parsed(data[at : at + size] for at in range(0, len(data), size)) == (requests, valid)
    with no_logged_errors():
        output = serve_bytes(echo, [data] if data else [], LIMITS)
    assert not requests or output.startswith((b"HTTP/1.1 200 ", b"HTTP/1.1 100 "))
    return valid
