from typing import Final, Self, final

from everwrite.errors import ProtocolError
from everwrite.server.replication.protocol.wire.messages import Fragment, Message

__all__ = ["FRAME_BYTES_MAX", "HELLO_BYTES_MAX", "FrameDecoder", "OversizedError", "Reassembler", "encode_frame"]

FRAME_BYTES_MAX: Final[int]
HELLO_BYTES_MAX: Final[int]

class OversizedError(ProtocolError): ...

def encode_frame(message: Message) -> bytes: ...
def decode(body: bytes | bytearray | memoryview) -> Message: ...

@final
class FrameDecoder:
    limit: int
    buffered: int
    def __new__(cls, limit: int = ...) -> Self: ...
    def feed(self, data: bytes | bytearray | memoryview) -> None: ...
    def next_message(self) -> Message | None: ...

@final
class Reassembler:
    def add(self, fragment: Fragment) -> Message | None: ...
