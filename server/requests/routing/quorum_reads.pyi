from typing import Self, final

from everwrite.replica.store import Store
from everwrite.server.requests.connections.connections import Connections
from everwrite.server.requests.routing.leaders import Leaders
from everwrite.server.requests.routing.levels import Levels

@final
class QuorumReads:
    def __new__(
        cls, store: Store, connections: Connections, levels: Levels, leaders: Leaders, peers: object
    ) -> Self: ...
    def answered(self, number: int, received: int, required: int) -> None: ...
