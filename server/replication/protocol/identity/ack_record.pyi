from collections.abc import Container
from typing import final

from everwrite.replica.store import Store

__all__ = ["AckRecord"]

@final
class AckRecord:
    def __init__(self, store: Store, kept: Container[int]) -> None: ...
    def note(self, node: str, timestamp: int) -> None: ...
    def bound(self, origin: int, node: str) -> int: ...
