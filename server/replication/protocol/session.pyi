from collections.abc import Mapping
from typing import final

from everwrite.api.database import Database
from everwrite.server.common.settings.version import Release
from everwrite.server.replication.protocol.protocol import Event, Identity, Role, State
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.link_clock import LinkClock
from everwrite.server.replication.protocol.wire.messages import Hello, Message, Route, Version

__all__ = ["Session"]

@final
class Session:
    connection: int
    role: Role
    identity: Identity | None
    state: State
    hello: Hello | None
    reaches: frozenset[str]
    opened_at: float
    read_at: float
    heard_at: float
    heartbeat_at: float
    heartbeat_sent_at: float
    bytes_received: int
    bytes_sent: int
    clock: LinkClock
    def __init__(self, connection: int, role: Role, identity: Identity | None, now: float) -> None: ...
    @property
    def who(self) -> str: ...
    def feed(self, now: float, data: bytes | bytearray) -> bool: ...
    def held_up(self, now: float) -> None: ...
    def busy(self, now: float) -> None: ...
    def excuse(self, now: float, seconds: float) -> None: ...
    def next_message(self) -> Message | None: ...
    def accept_hello(self, hello: Hello) -> None: ...
    def step(self, event: Event) -> None: ...
    def due_at(self, settings: ReplicationSettings) -> float: ...
    def greeting(
        self,
        own: Identity,
        store: Database,
        applied: Mapping[int, int],
        software: str,
        ring: tuple[tuple[str, ...], bytes, bytes],
        route: Route = ...,
        system_ms: int = 0,
        placement: tuple[bytes, bool, int] = (b"", False, 0),
        address: str = "",
        scoped: bool = False,
        residency: bytes = b"",
        versions: tuple[Release | None, Version | None] = (None, None),
        runs: Mapping[int, int] | tuple[()] = ...,
        default_user: bytes = b"",
    ) -> bytes: ...
    def heartbeat(
        self,
        store: Database,
        pending: int,
        complete: bool,
        reaches: tuple[str, ...] | None,
        system_ms: int,
        rest_ms: int,
        slowdown: int,
    ) -> bytes: ...
    def encode(self, message: Message) -> bytes: ...
