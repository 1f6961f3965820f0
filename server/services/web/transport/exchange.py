"""One request and its response, as an ASGI application sees them.

The socket is read only when the application calls `receive`, and `send` waits for the client, so both directions have
backpressure. Once the client is gone, too slow or over a limit, `receive` returns `http.disconnect` and `send` raises
`ClientDisconnected`, an OSError as ASGI 2.4 asks.
"""

import math
from collections.abc import Awaitable, Callable
from typing import Final
from urllib.parse import unquote_to_bytes

import trio
from starlette.types import Message, Scope

from everwrite.server.services.web.transport.limits import Limits, Refused
from everwrite.server.services.web.transport.parser import ParsedRequest
from everwrite.server.services.web.transport.responses import response_head
from everwrite.server.services.web.transport.wire import READ_BYTES, ClientDisconnected, Wire

__all__ = ["CERTIFIED_KEY", "GONE_KEY", "Exchange"]

# In the scope: whether the client has shown a verified TLS certificate, and a function that tells whether it is gone.
CERTIFIED_KEY: Final = "everwrite.certified"
GONE_KEY: Final = "everwrite.gone"
READS_AHEAD_MAX: Final = 4
_DISCONNECT: Final = {"type": "http.disconnect"}


class Exchange:
    """The `scope`, `receive` and `send` of one request.

    Args:
        begin: Called with the status as the response begins; returns whether the connection closes after it.
        refuse: Answers in place of the application.

    Attributes:
        started, over: The response has begun; it is complete.
        closes: The response has announced that the connection closes.
        lost: The response cannot be delivered.
        left: The application was told that the client is gone.
    """

    def __init__(
        self,
        wire: Wire,
        request: ParsedRequest,
        limits: Limits,
        begin: Callable[[int], bool],
        refuse: Callable[[Refused], Awaitable[None]],
    ) -> None:
        self.started = self.over = self.closes = self.lost = self.left = False
        self._wire, self._request, self._limits = wire, request, limits
        self._begin, self._refuse = begin, refuse
        self._start: Message | None = None
        self._awaits_continue = (
            request.version == "1.1" and request.fields.get(b"expect", b"").lower() == b"100-continue"
        )
        self._body_taken = False
        self._body_seconds_left = limits.body_seconds
        self._has_body = self._chunked = False
        self._bytes_left: int | None = None  # of a response with a content-length
        self._watch: trio.CancelScope | None = None

    def scope(self) -> Scope:
        """The ASGI scope."""
        request, wire = self._request, self._wire
        return {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.4"},
            "http_version": request.version,
            "method": request.method,
            "scheme": "http" if wire.tls is None else "https",
            "path": unquote_to_bytes(request.path).decode("utf-8", "replace"),
            "raw_path": request.path,
            "query_string": request.query,
            "root_path": "",
            "headers": request.headers,
            "client": wire.client,
            "server": wire.local,
            CERTIFIED_KEY: wire.certificate,
            GONE_KEY: wire.gone,
        }

    async def receive(self) -> Message:
        """The next piece of the body, or `http.disconnect`."""
        if self.over or self.lost:
            return dict(_DISCONNECT)
        if self._body_taken:
            return await self._watch_for_end()
        try:
            return await self._receive_body()
        except Refused as refusal:
            self.lost = True
            if not self.started:
                await self._refuse(refusal)
        except ClientDisconnected:
            self.lost = True
        return dict(_DISCONNECT)

    async def _receive_body(self) -> Message:
        request, wire, limits = self._request, self._wire, self._limits
        if self._owes_continue():
            self._awaits_continue = False
            await wire.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        while not (request.body or request.complete):
            if wire.parser.error is not None:
                raise wire.parser.error
            began = trio.current_time()
            with trio.move_on_after(self._body_seconds_left) as scope:
                size = await wire.read()
            if scope.cancelled_caught:
                raise Refused(408, "timeout", f"the request's body stalled for {limits.body_seconds} s")
            earned = size / limits.body_bytes_per_second_min - (trio.current_time() - began)
            self._body_seconds_left = min(limits.body_seconds, self._body_seconds_left + earned)
        body = b"".join(request.body)
        request.body.clear()
        self._body_taken = request.complete
        return {"type": "http.request", "body": body, "more_body": not request.complete}

    def _owes_continue(self) -> bool:
        return self._awaits_continue and not (self.started or self._request.received or self._request.complete)

    async def _watch_for_end(self) -> Message:
        ahead = 0
        with trio.CancelScope() as self._watch:
            while await self._wire.read() and not self._wire.ended:
                # Bytes after the body are the next request's: kept, up to a bound.
                ahead += 1
                if ahead >= READS_AHEAD_MAX:
                    await trio.sleep_forever()
        self._watch = None
        self.left = True
        return dict(_DISCONNECT)

    async def send(self, message: Message) -> None:
        """Send a part of the response; raises `ClientDisconnected` when it can't be delivered."""
        if self.lost:
            raise ClientDisconnected("the client is gone, or its request was refused")
        kind = message["type"]
        if kind == "http.response.start" and self._start is None:
            self._start = message
            return
        if kind != "http.response.body" or self._start is None or self.over:
            raise RuntimeError(f"the application sent {kind!r} out of order")
        # The head waits for the first piece of the body: one packet for a small response.
        head = b"" if self.started else self._head(self._start)
        last = not message.get("more_body", False)
        parts = self._framed(message.get("body", b""), last=last)
        self.started, self.over = True, last
        if last and self._watch is not None:
            self._watch.cancel()
        try:
            await self._wire.write(head, *parts)
        except BaseException:
            self.lost = True  # also after a cancellation: part of it may have been sent
            raise

    def _head(self, start: Message) -> bytes:
        request, status = self._request, start["status"]
        headers = [(bytes(name).lower(), bytes(value)) for name, value in start.get("headers", ())]
        fields = dict(headers)
        self._has_body = request.method != "HEAD" and status not in (204, 304)
        if b"content-length" in fields:
            self._bytes_left = int(fields[b"content-length"])
        elif self._has_body and request.version == "1.1":
            self._chunked = True
            headers.append((b"transfer-encoding", b"chunked"))
        unread = 0 if self._body_taken else math.inf if request.length is None else request.length - request.received
        # A client that waits for 100 Continue may or may not send its body now, so the next bytes are ambiguous.
        self.closes = self._begin(status) or not request.keep_alive or unread > READ_BYTES or self._owes_continue()
        if fields.get(b"connection", b"").lower() == b"close":
            self.closes = True
        elif self.closes:
            headers.append((b"connection", b"close"))
        return response_head(status, headers)

    def _framed(self, body: bytes, *, last: bool) -> list[bytes]:
        if not self._has_body:
            return []
        if self._chunked:
            return [*((b"%x\r\n" % len(body), body, b"\r\n") if body else ()), b"0\r\n\r\n" if last else b""]
        if self._bytes_left is not None:
            self._bytes_left -= len(body)
            if self._bytes_left < 0 or (last and self._bytes_left):
                raise RuntimeError("the response's body differs from its content-length")
        return [body]

    async def skip_body(self) -> bool:
        """Read what the application has left of the body, if that is little. Returns whether the request has ended."""
        request, wire, left = self._request, self._wire, 2 * READ_BYTES
        with trio.move_on_after(self._limits.linger_seconds):
            while not request.complete and wire.parser.error is None and left > 0:
                left -= await wire.read()
        return request.complete
