from collections.abc import Callable
from typing import Self, final

from everwrite.server.services.web.adapter import HttpServer
from everwrite.server.services.web.connection_slots import Place
from everwrite.server.services.web.parser import ParsedRequest
from everwrite.server.services.web.text import Reply
from everwrite.server.services.web.wire import Wire

READ_BYTES: int

@final
class FastLane:
    closing: bool
    renew_at: float
    on_response: Callable[[], object] | None
    def __new__(
        cls, server: HttpServer, wire: Wire, place: Place, on_failure: Callable[[ParsedRequest, Exception], Reply]
    ) -> Self: ...
    @property
    def busy(self) -> bool: ...
    def on_readable(self) -> bool: ...
    def start(self, request: ParsedRequest) -> bool: ...
    def send(self) -> None: ...
    def respond(self, reply: Reply | Exception) -> None: ...
