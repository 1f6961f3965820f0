from collections.abc import Collection
from typing import final

from everwrite.replica.store import Store

__all__ = ["ReplyLog"]

@final
class ReplyLog:
    def __new__(cls, store: Store, seconds: float) -> ReplyLog: ...
    def add(self, request: int, index: int, timestamp: int, reply: bytes) -> None: ...
    def receive(self, now: float, origin: int, attachment: tuple[int, int, bytes]) -> None: ...
    def find(
        self, now: float, origin: int, requests: Collection[int]
    ) -> tuple[int, int, list[tuple[int, int, int, bytes]]]: ...
