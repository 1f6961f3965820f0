from typing import final

@final
class Client:
    id: int
    name: str
    subscribed: bool
    tracking: bool
    moving: bool
    lib_name: str
    lib_version: str
    address: str
    local_address: str
    created: float
    protocol: int
    wrote_at: int
    wrote_away: int
    level: int
    bypass: int
    limit_seconds: float
    positions: dict[int, int] | None
    across: int
    database: int
    user: bytes
    credential: bytes
    anonymous: bool
    flags: int
    is_patient: bool
    unserved: bool
    no_evict: bool
    checks_health: bool
    endpoint_type: str | None
    def __init__(self, *args: object, **kwargs: object) -> None: ...
    def use_bypass(self) -> None: ...
    def take_patience(self, usual: float) -> float: ...
    reads_replicas: bool
    @property
    def clustered(self) -> bool: ...
    @property
    def sentinel(self) -> bool: ...
    @property
    def closed(self) -> bool: ...
    @property
    def last_write_timestamp(self) -> int: ...
    @property
    def commands(self) -> int: ...
    @property
    def last_command(self) -> str: ...
    @property
    def idle_seconds(self) -> float: ...
    @property
    def deferred(self) -> bool: ...
    @property
    def blocked(self) -> bool: ...
    @property
    def in_exec(self) -> bool: ...
    @property
    def in_transaction(self) -> bool: ...
    @property
    def queued(self) -> int: ...
    @property
    def buffer_bytes(self) -> tuple[int, int]: ...
    @property
    def descriptor(self) -> int: ...
    def set_replies(self, mode: str) -> None: ...
    def close_after_reply(self) -> None: ...
