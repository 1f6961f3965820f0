from collections.abc import Callable, Iterable, Sequence
from typing import Any, final

from everwrite.server.common.util.native_loop import Service
from everwrite.server.replication.protocol.effects import Effect
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.replication.replicator.network.connection import PeerConnection
from everwrite.server.replication.replicator.network.transport import LogWatcher
from everwrite.server.replication.replicator.network.watchdog import Watchdog
from everwrite.server.replication.replicator.replication import Replicator
from everwrite.server.replication.replicator.syncer import Syncer

__all__ = ["Pump"]

@final
class Pump(Service):
    connections: dict[int, PeerConnection]
    subscribers: dict[type, Callable[[Any], object]]
    log_watchers: list[LogWatcher]
    watchdog: Watchdog
    turn_seconds: float
    on_received: Callable[[], object] | None
    def __init__(
        self, replicator: Replicator, commit: Callable[[], object], do: Callable[[Effect], object], watchdog: Watchdog
    ) -> None: ...
    def open(self, clock: Callable[[], float], syncer: Syncer | None) -> None: ...
    def close(self) -> None: ...
    def local_write(self, awaited: Sequence[str] | None = None) -> None: ...
    def forward(self, node: str, forward: Forward) -> None: ...
    def answer(self, connection: int, number: int, replies: bytes, more: bool = False, refused: str = "") -> None: ...
    def start_reading(self, connection: PeerConnection) -> None: ...
    def stop_reading(self, connection: PeerConnection) -> None: ...
    def perform(self, effects: Iterable[Effect]) -> None: ...
