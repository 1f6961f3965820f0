from collections.abc import Callable
from typing import final

from everwrite.server.common.util.native_loop import Service
from everwrite.server.requests.reactor.frontend import Frontend

__all__ = ["Ticker"]

@final
class Ticker(Service):
    def __init__(
        self,
        frontend: Frontend,
        apart: Callable[[Callable[[], None]], Callable[[], None]],
        crowded: Callable[[], bool],
    ) -> None: ...
