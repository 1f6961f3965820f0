from typing import Final, final

from everwrite.server.replication.protocol.effects import SendFrame

__all__ = ["OUTBOX_BYTES_MAX", "WRITE_BYTES", "Outbox"]

WRITE_BYTES: Final[int]
OUTBOX_BYTES_MAX: Final[int]

@final
class Outbox:
    size: int
    def put(self, frame: SendFrame) -> None: ...
    def delivered(self, now: float, position: int) -> None: ...
    def close(self) -> None: ...
    def is_full(self) -> bool: ...
    def take(self, now: float) -> bytes | memoryview: ...
