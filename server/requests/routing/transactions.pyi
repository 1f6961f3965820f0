from typing import Self, final

from everwrite.server.requests.connections.connections import Connections

@final
class Transactions:
    def __new__(cls, connections: Connections) -> Self: ...
