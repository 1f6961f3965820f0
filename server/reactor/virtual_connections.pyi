from typing import Self

from typing_extensions import disjoint_base

from everwrite.server.reactor.levels import LeveledConnections

@disjoint_base
class ServedConnections(LeveledConnections):
    def __new__(cls, *serving: object, clients_max: int = 10000, buffer_bytes_max: int = ...) -> Self: ...
    def serve_forward(
        self,
        token: int,
        level: int,
        protocol: int,
        timeout_ns: int,
        text: bytes,
        *,
        roams: bool = False,
        bypass: bool = False,
    ) -> bool: ...
