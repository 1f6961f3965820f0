from typing import Self, final

from everwrite.server.requests.connections.connections import Connections
from everwrite.server.requests.routing.blocking import Blocking
from everwrite.server.requests.routing.levels import Levels
from everwrite.server.requests.routing.quorum_reads import QuorumReads
from everwrite.server.requests.routing.routes import Routes

@final
class Forwarder:
    def __new__(
        cls, connections: Connections, levels: Levels, routes: Routes, reads: QuorumReads, blocking: Blocking
    ) -> Self: ...
    def statistics(self) -> dict[str, int]: ...
