"""An HTTP/1.1 server on trio, for an ASGI application with an optional fast path in front of it.

Invariants:
- Nothing that a client does ends the server or another client's connection.
- What a connection buffers is bounded by `Limits`; a length that a client announces is checked before anything is read
  for it.
- Everything that waits for a client has a deadline.

The lifespan protocol is not run, and there are no WebSockets.
"""

import logging
import ssl
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, Protocol

import trio
from starlette.types import ASGIApp

from everwrite.server.common.util.accepting import accept, backlog
from everwrite.server.common.util.fair_shares import ByteBudget, OnOveruse, ignore_overuse
from everwrite.server.services.web.transport.connection import DRAIN_GRACE_SECONDS, Connection
from everwrite.server.services.web.transport.connection_slots import ConnectionSlots
from everwrite.server.services.web.transport.exchange import CERTIFIED_KEY, GONE_KEY
from everwrite.server.services.web.transport.limits import Limits
from everwrite.server.services.web.transport.lobby import Lobby
from everwrite.server.services.web.transport.parser import ParsedRequest
from everwrite.server.services.web.transport.text import Reply
from everwrite.server.services.web.transport.wire import ClientDisconnected

__all__ = ["CERTIFIED_KEY", "GONE_KEY", "ClientDisconnected", "FastPath", "HttpServer", "HttpStatistics", "Respond"]

logger = logging.getLogger("everwrite.http")

SOCKETS_WAIT_SECONDS: Final = 0.01

# Takes the response to a request, or the exception that a defect has raised.
Respond = Callable[[Reply | Exception], None]


class FastPath(Protocol):
    """Serves complete requests with callbacks instead of a task."""

    def start(self, request: ParsedRequest, certified: bool, address: str, respond: Respond, /) -> bool:
        """Take a request, and call `respond` once, now or later. False: nothing was done; the application gets it."""
        ...

    def flush(self) -> None:
        """End a round of calls to `start`, before any other task runs: execute what they have begun, together."""
        ...


class _NoFastPath:
    def start(self, _request: ParsedRequest, _certified: bool, _address: str, _respond: Respond, /) -> bool:
        return False

    def flush(self) -> None:
        pass


@dataclass(slots=True)
class HttpStatistics:
    """Counters since the server began; `connections` is the number open now."""

    connections: int = 0
    connections_accepted: int = 0
    connections_refused: int = 0
    application_errors: int = 0
    responses: dict[int, int] = field(default_factory=dict)
    operator_responses: Counter[int] = field(default_factory=Counter)

    def data_responses(self) -> Counter[int]:
        """The responses by status, without those to probes, scrapes and other requests that are not about data."""
        return Counter(self.responses) - self.operator_responses


class HttpServer:
    """Serves one ASGI application on any number of listeners.

    `always` says of a path whether it is also served on connections over the limit. With `tls`, which returns the
    context for a new connection, clients must speak TLS. `buffers` bounds the responses that wait to be sent.
    """

    def __init__(
        self,
        app: ASGIApp,
        limits: Limits | None = None,
        fast_path: FastPath | None = None,
        always: Callable[[bytes], bool] = lambda _path: False,
        tls: Callable[[], ssl.SSLContext] | None = None,
        on_overuse: OnOveruse = ignore_overuse,
        buffers: ByteBudget | None = None,
    ) -> None:
        self.app = app
        self.tls = tls
        self.buffers = buffers or ByteBudget(1 << 30, on_overuse)
        self.fast_path = fast_path or _NoFastPath()
        self.always = always
        self.limits = limits or Limits()
        self.places = ConnectionSlots(self.limits.connections_max, on_overuse)
        self.lobby = Lobby(self.fast_path.flush)
        self.draining = trio.Event()
        self.closing = False  # `draining` is set; cheaper to ask for each request
        self.stopped = False  # `serve` has returned after a drain
        self.counters = HttpStatistics()

    def statistics(self) -> HttpStatistics:
        """The live counters (not a copy)."""
        return self.counters

    def drain(self) -> None:
        """Stop accepting, close idle connections, finish requests under way; `serve` then returns.

        After `drain_seconds` what is still open is closed.
        """
        self.closing = True
        self.draining.set()
        self.places.end_waits(DRAIN_GRACE_SECONDS)

    async def serve(
        self,
        listeners: Iterable[trio.abc.Listener[trio.abc.Stream]],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Accept and serve until `drain` or cancellation; the listeners are closed at the end."""
        async with trio.open_nursery() as connections:
            async with trio.open_nursery() as acceptors:
                await acceptors.start(self.lobby.run)
                for listener in listeners:
                    acceptors.start_soon(self._accept, listener, connections)
                task_status.started()
                await self.draining.wait()
                acceptors.cancel_scope.cancel()
            connections.cancel_scope.deadline = trio.current_time() + self.limits.drain_seconds
        self.stopped = True

    async def _accept(self, listener: trio.abc.Listener[trio.abc.Stream], connections: trio.Nursery) -> None:
        def room() -> int:
            # Unlike the counter, the tasks include sockets that have just been accepted or are being closed.
            return self.limits.sockets_max - len(connections.child_tasks)

        async with listener:
            try:
                while True:
                    if room() <= 0:
                        await trio.sleep(SOCKETS_WAIT_SECONDS)
                        continue
                    for stream in await accept(listener, room):
                        connections.start_soon(self.handle, stream)
            finally:
                if self.draining.is_set():
                    # Closing the listener would reset these, and their clients may have sent a request.
                    for late in backlog(listener, room()):
                        connections.start_soon(self.handle, late)

    async def handle(self, stream: trio.abc.Stream) -> None:
        """Serve one connection to its end and close it. Never raises an Exception."""
        counters = self.counters
        counters.connections += 1
        counters.connections_accepted += 1
        connection = Connection(self, stream)
        place = connection.place
        try:
            with place.scope:
                self.places.enter(place)
                await connection.run()
        except trio.BrokenResourceError, trio.ClosedResourceError, ClientDisconnected:
            pass
        except Exception:
            logger.exception("an HTTP connection failed and was closed")
        finally:
            self.places.leave(place)
            counters.connections -= 1
            counters.connections_refused += place.refused
            await connection.wire.close()
