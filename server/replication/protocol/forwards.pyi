from collections.abc import Callable, Iterable
from typing import Final, final

from everwrite.server.replication.protocol.effects import Effect
from everwrite.server.replication.protocol.peer import PeerTable
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.wire.messages import Forward

__all__ = ["Forwards"]

PIECE_BYTES: Final[int]

@final
class Forwards:
    sent: int
    lost: int
    def __init__(
        self, region: str, peers: PeerTable, links: dict[int, Receiver | Sender], emit: Callable[[Effect], None]
    ) -> None: ...
    def send(self, now: float, node: str, forward: Forward) -> list[Effect]: ...
    def reachable(self, known: Iterable[str] = ()) -> dict[str, list[str]]: ...
    def retire(self, now: float, connection: int) -> bool: ...
    def is_retiring(self, connection: int) -> bool: ...
    def link_lost(self, connection: int) -> None: ...
    def refuse(self, connection: int, reason: str) -> list[Effect]: ...
    def answer(
        self, connection: int, number: int, replies: bytes, more: bool = False, refused: str = ""
    ) -> list[Effect]: ...
