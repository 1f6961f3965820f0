from collections.abc import Callable
from typing import Any, Protocol, final

from everwrite.server.replication.protocol.effects import ForwardAnswered, ForwardLost, ForwardReceived
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.requests.reactor.frontend import Frontend

__all__ = ["BatchSender", "CommandLinks"]

type _Effect = ForwardReceived | ForwardAnswered | ForwardLost
type _Target = Callable[[bytes, bool, str, int], object] | tuple[int, int]

class _Carrier(Protocol):
    @property
    def forward(self) -> Callable[[str, Forward], None]: ...
    @property
    def answer(self) -> Callable[[int, int, bytes, bool, str], None]: ...
    def refuse(self, connection: int, reason: str) -> None: ...

@final
class BatchSender:
    serving: dict[int, _Target]
    forwarded: dict[str, int]
    request_base: int
    def __init__(
        self, carrier: _Carrier, name_of: Callable[[int], str], send_away: Callable[[int, Forward], object]
    ) -> None: ...
    @property
    def carrier(self) -> _Carrier: ...
    @property
    def calls(self) -> dict[int, Callable[[int, str], object]]: ...
    def next_token(self) -> int: ...
    def on_served(self, token: int, replies: bytes, more: bool, refused: str, wrote_at: int) -> None: ...
    def send_call(self, number: int, member: int, token: int) -> bool: ...
    def send_batch(
        self,
        number: int,
        member: int,
        level: int,
        protocol: int,
        timeout_ns: int,
        count: int,
        text: bytes,
        flags: int,
        tenure: int = 0,
        clients: bytes = b"",
    ) -> None: ...

@final
class CommandLinks:
    def __init__(
        self, frontend: Frontend, sender: BatchSender, other: Callable[[_Effect], object], place: bytes = b""
    ) -> None: ...
    def handle(self, effect: _Effect) -> None: ...
    def serve(self, token: int, forward: Forward, target: _Target, options: dict[str, Any] = ...) -> None: ...
    def submit(
        self,
        text: bytes,
        level: int,
        seconds: float,
        done: Callable[[bytes], object],
        cached: bool = False,
        caller: bytes = b"",
    ) -> None: ...
    def run(
        self,
        text: bytes,
        level: int,
        protocol: int,
        seconds: float,
        done: Callable[[bytes, bool, int], object],
        token: int = 0,
        **options: Any,
    ) -> None: ...
