from typing import Self

from typing_extensions import disjoint_base

__all__ = ["CursorTable"]

@disjoint_base
class CursorTable:
    def __new__(cls, generation: int) -> Self: ...
    def add(self, state: bytes, previous: int) -> int: ...
    def find(self, cursor: int) -> bytes | None: ...
