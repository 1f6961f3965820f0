from typing import Self, final

from everwrite.replica.store import Store
from everwrite.server.reactor.connections import Connections
from everwrite.server.reactor.leaders import Leaders
from everwrite.server.reactor.levels import Levels

@final
class HeldReplies:
    def __new__(cls, store: Store, connections: Connections, levels: Levels, leaders: Leaders) -> Self: ...
