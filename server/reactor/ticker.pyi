from collections.abc import Callable
from typing import final

from everwrite.server.reactor.frontend import Frontend
from everwrite.server.util.native_loop import Service

__all__ = ["Ticker"]

@final
class Ticker(Service):
    def __init__(
        self,
        frontend: Frontend,
        apart: Callable[[Callable[[], None]], Callable[[], None]],
        crowded: Callable[[], bool],
    ) -> None: ...
