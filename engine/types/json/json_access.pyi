from types import TracebackType
from typing import Self, final

from everwrite.replica.store import Store
from everwrite.types.json.json_edits import JsonDocument

__all__ = ["Documents", "read_text"]

@final
class Documents:
    def __init__(self, store: Store, *, writable: bool = False) -> None: ...
    def __enter__(self) -> Self: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...
    def open(self, key: bytes) -> JsonDocument: ...

def read_text(store: Store, key: bytes) -> bytes | None: ...
