from typing import Self, final

from everwrite.server.requests.connections.connections import Connections
from everwrite.server.requests.routing.levels import Levels

@final
class Transactions:
    def __new__(cls, connections: Connections, levels: Levels) -> Self: ...
