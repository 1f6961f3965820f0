from collections.abc import Sequence
from typing import Self, final

from everwrite.server.requests.routing.levels import Levels

__all__ = ["Redirects"]

@final
class Redirects:
    def __new__(cls, routes: object, levels: Levels) -> Self: ...
    def assign(self, addresses: Sequence[str], stranded: bool = False) -> None: ...
