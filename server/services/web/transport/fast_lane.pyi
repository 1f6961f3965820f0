from collections.abc import Callable
from typing import Self, final

from everwrite.server.services.web.transport.adapter import HttpServer
from everwrite.server.services.web.transport.connection_slots import ConnectionSlot
from everwrite.server.services.web.transport.parser import ParsedRequest
from everwrite.server.services.web.transport.text import Reply
from everwrite.server.services.web.transport.wire import Wire

READ_BYTES: int

@final
class FastLane:
    closing: bool
    renew_at: float
    on_response: Callable[[], object] | None
    def __new__(
        cls,
        server: HttpServer,
        wire: Wire,
        place: ConnectionSlot,
        on_failure: Callable[[ParsedRequest, Exception], Reply],
    ) -> Self: ...
    @property
    def busy(self) -> bool: ...
    def on_readable(self) -> bool: ...
    def start(self, request: ParsedRequest) -> bool: ...
    def send(self) -> None: ...
    def respond(self, reply: Reply | Exception) -> None: ...
