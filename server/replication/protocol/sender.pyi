from typing import Any, Final, final

from everwrite.api.database import Database
from everwrite.server.common.placement.topology import Selection, Stalls
from everwrite.server.replication.protocol.catchup.backlog import Backlog
from everwrite.server.replication.protocol.catchup.committed_states import CommittedStates
from everwrite.server.replication.protocol.catchup.transfers import PeerTransfers
from everwrite.server.replication.protocol.session import Session
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Hello, Message, Route

__all__ = ["REPAIRS_SHARE", "Sender"]

REPAIRS_SHARE: Final[float]
LOG_BYTES_AT_ONCE: Final[int]

@final
class Sender:
    session: Session
    settings: ReplicationSettings
    flush_at: float
    parts_at: float
    shared_until: float
    acked: dict[int, int]
    wanted: bytes
    route: Route
    stalls: Stalls
    unacked_bytes: int
    unacked_changes: int
    batches: int
    changes: int
    batch_bytes: int
    body_bytes: int
    resyncs: int
    pulls_served: int
    asks_served: int
    throttle: Any
    committed_states: CommittedStates | None
    committed_only: bool
    def __init__(self, session: Session, store: Database, settings: ReplicationSettings) -> None: ...
    def greeted(
        self,
        hello: Hello,
        transfers: PeerTransfers,
        commit_rules: tuple[object, ...] | None,
        filters: tuple[object, object],
    ) -> None: ...
    def filter_by(self, filters: tuple[object, object]) -> None: ...
    def begin(self, now: float, selection: Selection, backlog: Backlog) -> list[bytes]: ...
    def can_stream(self, selection: Selection) -> bool: ...
    def restart(self, now: float, selection: Selection) -> list[bytes]: ...
    def carry(self, now: float, selection: Selection) -> list[bytes]: ...
    def set_eager(self, eager: bool) -> None: ...
    def handle(self, now: float, message: Message) -> list[bytes]: ...
    def next_held(self, now: float) -> tuple[int, list[bytes]]: ...
    def next_parts(self, now: float) -> tuple[int | None, list[bytes]]: ...
    def suspend(self, now: float) -> None: ...
    def close(self) -> None: ...
    def pending(self) -> int: ...
    @property
    def resyncing(self) -> bool: ...
    def resync_progress(self) -> float | None: ...
    def has_backlog(self, now: float) -> bool: ...
    def behind_since(self) -> float | None: ...
