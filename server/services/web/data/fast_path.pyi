from typing import Any, Self, final

from everwrite.server.services.web.data.operations import Operation
from everwrite.server.services.web.guard import Guard
from everwrite.server.services.web.transport.adapter import Respond
from everwrite.server.services.web.transport.parser import ParsedRequest

BUSY: str
ISOLATION: list[tuple[bytes, bytes]]
KEY: bytes
KEY_BYTES_MAX: int
OPERATIONS: tuple[Operation, ...]
RAW_TYPE: tuple[bytes, bytes]
REVALIDATE: tuple[bytes, bytes]
TAGGED_BYTES_MAX: int

@final
class DataFastPath:
    def __new__(cls, node: Any, guard: Guard) -> Self: ...
    def start(self, request: ParsedRequest, certified: bool, address: str, respond: Respond) -> bool: ...
    def flush(self) -> None: ...
