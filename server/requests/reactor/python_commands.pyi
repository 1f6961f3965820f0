from collections.abc import Callable
from typing import Self, final

from everwrite.server.requests.connections.client import Client
from everwrite.server.requests.connections.connections import Connections

@final
class PythonCommands:
    def __new__(cls, connections: Connections, handler: Callable[[Client, list[bytes]], bytes | None]) -> Self: ...
