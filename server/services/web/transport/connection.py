"""The life of one HTTP connection: waiting for requests, and serving them one at a time.

An idle connection waits in the lobby, which offers each complete request to the fast path. The connection's own task
wakes only for the others, and runs the ASGI application for them.
"""

import logging
from typing import TYPE_CHECKING, Final

import trio

from everwrite.server.services.web.transport.connection_slots import ConnectionSlot, Standing
from everwrite.server.services.web.transport.exchange import Exchange
from everwrite.server.services.web.transport.fast_lane import FastLane
from everwrite.server.services.web.transport.limits import Refused
from everwrite.server.services.web.transport.responses import encode_reply
from everwrite.server.services.web.transport.text import Reply, error_reply
from everwrite.server.services.web.transport.wire import Wire

if TYPE_CHECKING:
    from everwrite.server.services.web.transport.adapter import HttpServer
    from everwrite.server.services.web.transport.parser import ParsedRequest

__all__ = ["DRAIN_GRACE_SECONDS", "FAILURE", "Connection"]

logger = logging.getLogger("everwrite.http")

# During a drain, a connection that was opened or used this recently may have a request on its way.
DRAIN_GRACE_SECONDS: Final = 0.1
FAILURE: Final = "the server failed to answer this request; its log says why"


class Connection:
    """One client of an `HttpServer`."""

    def __init__(self, server: HttpServer, stream: trio.abc.Stream) -> None:
        self.wire = Wire(stream, server.limits, server.buffers)
        self.place = ConnectionSlot(
            self.wire.descriptor, self.wire.client[0] if self.wire.client else "unknown", self.wire.hang_up
        )
        self._server = server
        self._limits = server.limits
        self._parser = self.wire.parser
        self._method = ""
        self._is_data = False
        self._lane = FastLane(server, self.wire, self.place, self._report_failure)

    async def run(self) -> None:
        """Serve requests until either side closes."""
        if self._server.tls is not None:
            with trio.move_on_after(self._limits.head_seconds) as self.place.waiting:
                await self.wire.start_tls(self._server.tls())
            handshake, self.place.waiting = self.place.waiting, None
            if handshake.cancelled_caught or self.wire.tls is None or not self.wire.tls.established:
                return
        try:
            while (request := await self._next_request()) is not None:
                taken = self._lane.start(request)
                self._server.fast_path.flush()
                if taken:
                    await self._finish_fast()
                else:
                    self._lane.closing = not await self._run_application(request)
        except Refused as refusal:
            await self._refuse(refusal)
        if self._lane.closing:
            self._server.places.rest(self.place)
            await self.wire.linger()

    # -- waiting for a request

    async def _next_request(self) -> ParsedRequest | None:
        """The next request that may be served, once its head is complete; None at the end. Raises `Refused`."""
        parser, places = self._parser, self._server.places
        self._method, self._is_data = "", False
        if parser.idle and not self._lane.closing:
            await self._wait_for_bytes()
        if self._lane.closing:
            return None
        if parser.idle:
            # A newcomer without a place is told so: its first request may be on its way.
            if self.place.refused and self.place.standing is Standing.CLOSED and not self.wire.ended:
                raise self._limits.too_many_connections()
            return None
        if not places.begin(self.place):
            raise self._limits.too_many_connections()
        if not parser.requests:
            await self._read_head()
        request = parser.requests.popleft()
        self._method = request.method
        self._is_data = request.path.startswith((b"/v1/keys", b"/v1/batch"))
        if not places.admit(self.place, always=self._server.always(request.path)):
            raise self._limits.too_many_connections()
        return request

    async def _read_head(self) -> None:
        parser = self._parser
        with trio.move_on_after(self._limits.head_seconds):
            while not parser.requests and parser.error is None:
                await self.wire.read()
        if not parser.requests:
            self._method = parser.method
            late = f"the request's head took longer than {self._limits.head_seconds} s"
            raise parser.error or Refused(408, "timeout", late)

    async def _wait_for_bytes(self) -> None:
        """Wait for the start of a request that the fast path does not serve, or for the end of the connection."""
        server, place, wire = self._server, self.place, self.wire
        while place.standing is not Standing.CLOSED:
            server.places.rest(place)
            self._lane.renew_at = 0.0
            seconds = DRAIN_GRACE_SECONDS if server.draining.is_set() else self._limits.keep_alive_seconds
            with trio.move_on_after(seconds) as scope:
                place.waiting = scope
                try:
                    if server.lobby.open and wire.descriptor is not None and not wire.ended:
                        await server.lobby.wait(wire.descriptor, self._lane.on_readable)
                    else:
                        while self._parser.idle and not wire.ended:
                            await wire.read()
                finally:
                    place.waiting = None
            served = self._lane.busy or bool(wire.unsent)
            if served:
                await self._finish_fast()
            if self._lane.closing or wire.ended or not self._parser.idle:
                return
            if scope.cancelled_caught and not served:
                break
        # What has come until the last moment would be lost without an answer.
        wire.read_now()

    async def _finish_fast(self) -> None:
        """Wait until the fast path's response has been sent."""
        self._server.places.begin(self.place)
        if self._lane.busy:
            responded = trio.Event()
            self._lane.on_response = responded.set
            await responded.wait()
            self._lane.on_response = None
        else:
            await trio.lowlevel.checkpoint()  # a pipeline must not starve other tasks
        await self.wire.write()

    # -- responses

    async def _run_application(self, request: ParsedRequest) -> bool:
        """Serve a request with the ASGI application. Returns whether the connection can go on."""
        exchange = Exchange(self.wire, request, self._limits, self._begin_response, self._refuse)
        failure: Exception | None = None
        try:
            await self._server.app(exchange.scope(), exchange.receive, exchange.send)
        except Exception as error:
            failure = error
        if exchange.lost:
            return False
        if failure is None and not exchange.over:
            failure = RuntimeError("the application returned without a complete response")
        # An application that was told that its client left may say so with an exception.
        if failure is not None and not exchange.left:
            self._report_failure(request, failure)
            if not exchange.started:
                await self._refuse(Refused(500, "internal_error", FAILURE))
        return failure is None and not exchange.closes and await exchange.skip_body()

    def _begin_response(self, status: int) -> bool:
        """Count a response. Returns whether the server closes the connection after it."""
        responses = self._server.counters.responses
        responses[status] = responses.get(status, 0) + 1
        self._server.counters.operator_responses[status] += not self._is_data
        return self._server.closing or self.place.standing is Standing.FAVOURED

    async def _refuse(self, refusal: Refused) -> None:
        """Answer with an error, after which the connection closes."""
        self._begin_response(refusal.status)
        answer = encode_reply(error_reply(refusal.status, refusal.code, str(refusal)), self._method, True)
        if self.place.standing is Standing.CLOSED:
            self.wire.write_now(answer)  # it has no place to wait in
        else:
            await self.wire.write(answer)
            self._lane.closing = True

    def _report_failure(self, request: ParsedRequest, error: Exception) -> Reply:
        self._server.counters.application_errors += 1
        logger.error("%s %s failed", request.method, request.path[:200].decode(), exc_info=error)
        return error_reply(500, "internal_error", FAILURE)
