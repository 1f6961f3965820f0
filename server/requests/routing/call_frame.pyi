from typing import Self, final

from everwrite.server.requests.routing.levels import Levels

@final
class CallFrame:
    def __new__(cls, levels: Levels, host: object) -> Self: ...
