from typing import Self, final

from everwrite.server.connections.connections import Connections
from everwrite.server.routing.blocking import Blocking
from everwrite.server.routing.levels import Levels
from everwrite.server.routing.quorum_reads import QuorumReads
from everwrite.server.routing.routes import Routes

@final
class Forwarder:
    def __new__(
        cls, connections: Connections, levels: Levels, routes: Routes, reads: QuorumReads, blocking: Blocking
    ) -> Self: ...
    def serve(
        self, token: int, level: int, protocol: int, flags: int, timeout_ns: int, text: bytes, roams: bool, bypass: bool
    ) -> bool: ...
    def answered(self, number: int, replies: bytes, more: bool, refused: str) -> None: ...
    def lost(self, number: int, sent: bool) -> None: ...
    def renumber(self, moved: list[int]) -> None: ...
    def statistics(self) -> dict[str, int]: ...
