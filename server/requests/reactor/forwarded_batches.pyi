from collections.abc import Callable, Sequence
from typing import Self, final

from everwrite.server.requests.reactor.events import MessageGate

@final
class ForwardedBatches:
    def __new__(cls, schedule: object) -> Self: ...
    def forwarded(self, number: int, replies: bytes, *, more: bool = False, refused: str = "") -> None: ...
    def forward_lost(self, number: int, *, sent: bool) -> None: ...
    def unanswered(self) -> list[tuple[int, int, int, float, bool, list[tuple[int, int, bool]]]]: ...
    def resolve(self, number: int, replies: dict[int, bytes], *, complete: bool) -> None: ...
    def serve_forward(
        self,
        token: int,
        level: int,
        protocol: int,
        timeout_ns: int,
        text: bytes,
        *,
        roams: bool = False,
        bypass: bool = False,
        flags: int = 0,
        user: bytes = b"",
        expires: bool = False,
        request_id: int = 0,
        tenure: int = 0,
        trace: Callable[[bytes | None, bool], bool] | None = None,
        view: int = 0,
        selectable: Sequence[int] = ...,
        gate: MessageGate | None = None,
        after: dict[int, int] | None = None,
        clients: bytes = b"",
        region: int = 0,
    ) -> bool: ...
    def cancel(self, token: int) -> None: ...
