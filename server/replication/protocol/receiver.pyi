from collections.abc import Callable, Mapping
from typing import Final, Protocol, final

from everwrite.api.database import Database
from everwrite.crdt.horizons import Horizon
from everwrite.crdt.need import Damaged, Dependency
from everwrite.errors import EverwriteError
from everwrite.server.replication.protocol.catchup.lookahead import Lookahead
from everwrite.server.replication.protocol.failure_detector import FailureDetector
from everwrite.server.replication.protocol.session import Session
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Message, Relayed, Route

__all__ = ["REFUSALS", "SETTLE_INTERVAL", "Receiver", "wanted_part"]

REFUSALS: Final[tuple[type[EverwriteError], ...]]
SETTLE_INTERVAL: Final[float]

class _Horizon(Protocol):
    ahead: Horizon
    def screen(self, batch: bytes) -> bytes: ...

def select_wanted(store: Database, data: bytes, wanted: bytes) -> bytes: ...
def wanted_part(store: Database, relayed: Relayed, wanted: bytes) -> bytes: ...

@final
class Receiver:
    session: Session
    settings: ReplicationSettings
    failure: FailureDetector
    settle_at: float
    complete: bool
    relayed: bool
    throttled: bool
    paused: bool
    replaying: bool
    takes_prerequisites: bool
    route: Route
    arriving: Route
    wanted: bytes
    delay_ms: int | None
    level: int
    applied_sequence: int
    acked_sequence: int
    backlog_bytes: int
    batches: int
    changes: int
    pulls: int
    resyncs: int
    relays: int
    relays_missed: int
    waived: frozenset[int] | None
    lookahead: Lookahead | None
    awaits_indexes: Callable[[], bool] | None
    @property
    def dependency(self) -> Damaged | Dependency | None: ...
    def __init__(
        self,
        session: Session,
        store: Database,
        settings: ReplicationSettings,
        level: int,
        horizon: _Horizon | None,
        *,
        apply_states: Callable[[Receiver, bytes], object] | None,
        on_blocked: Callable[[Receiver], object],
    ) -> None: ...
    def begin(self, told: Mapping[int, int], partitions: bytes = b"", route: Route = ...) -> None: ...
    def want(self, partitions: bytes) -> list[bytes]: ...
    def carries(self, partitions: bytes) -> bool: ...
    def reroute(self, route: Route) -> list[bytes]: ...
    def relay(self, message: Relayed) -> list[bytes]: ...
    def handle(self, message: Message) -> list[bytes]: ...
    def confirm_part(self, number: int, state: bytes, wanted: bool = True) -> list[bytes]: ...
    def report_positions(self) -> None: ...
    def unblock(self) -> None: ...
    def supersede(self) -> None: ...
    def next_held(self) -> list[bytes]: ...
    def settle(self, now: float) -> list[bytes]: ...
    def remind(self, committed: Mapping[int, int]) -> bytes | None: ...
    @property
    def pending(self) -> int: ...
    @property
    def unapplied_bytes(self) -> int: ...
    @property
    def is_pulling(self) -> bool: ...
    @property
    def resyncing(self) -> bool: ...
    @property
    def newest(self) -> int: ...
    def lag_seconds(self) -> float: ...
