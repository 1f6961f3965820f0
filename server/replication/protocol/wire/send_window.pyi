from typing import Final, final

__all__ = ["SendWindow"]

QUEUE_SECONDS: Final[float]
WINDOW_BYTES_MIN: Final[int]
WINDOW_BYTES_FIRST: Final[int]
WINDOW_BYTES_MAX: Final[int]

@final
class SendWindow:
    size: int
    sent: int
    def is_open(self) -> bool: ...
    def chunk_bytes(self) -> int: ...
    def probe(self, now: float) -> int | None: ...
    def receipt(self, now: float, position: int) -> None: ...
