from typing import Self

from typing_extensions import disjoint_base

from everwrite.server.reactor.virtual_connections import ServedConnections

@disjoint_base
class SlottedConnections(ServedConnections):
    def __new__(cls, *serving: object, clients_max: int = 10000, buffer_bytes_max: int = ...) -> Self: ...
