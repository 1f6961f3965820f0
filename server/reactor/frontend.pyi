from collections.abc import Callable
from typing import Self, final

from everwrite.replica.store import Store
from everwrite.server.reactor.client import Client
from everwrite.server.reactor.shedding import Shedding
from everwrite.server.reactor.statistics import TalliedConnections

TICK_WROTE: int
TICK_MORE: int

@final
class Frontend(TalliedConnections):
    resolves: bool
    def __new__(
        cls,
        store: Store,
        handler: Callable[[Client, list[bytes]], bytes | None],
        *,
        clients_max: int = 10000,
        buffer_bytes_max: int = ...,
    ) -> Self: ...
    @property
    def shedding(self) -> Shedding: ...
    def tick(self) -> int: ...
