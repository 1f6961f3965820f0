from types import TracebackType
from typing import final

from everwrite.server.commands.handlers.store_calls import StoreCall

__all__ = ["Replacing"]

@final
class Replacing:
    def __init__(self, call: StoreCall, key: bytes) -> None: ...
    def __enter__(self) -> None: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...
