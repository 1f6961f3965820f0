from typing import Self, final

from everwrite.server.requests.routing.leaders import Leaders
from everwrite.server.requests.routing.quorums import Quorums

@final
class Routes:
    def __new__(cls, quorums: Quorums, leaders: Leaders) -> Self: ...
    def set_homes(self, tables: list[bytes]) -> None: ...
    def set_coordinators(self, coordinators: list[list[int]]) -> None: ...
