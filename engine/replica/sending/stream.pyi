from collections.abc import Collection, Mapping
from typing import Any

from typing_extensions import disjoint_base

from everwrite.replica.store import Store

@disjoint_base
class Stream:
    changes: int
    body_bytes: int
    last_timestamp: int
    def __init__(
        self,
        store: Store,
        reader: Any,
        since: Mapping[int, int],
        store_ids: Collection[int] | None,
        partitions: bytes | None = None,
        bits: int = 0,
    ) -> None: ...
    @property
    def reusing(self) -> bool: ...
    committed_only: bool
    blocked: bool
    def next_batch(
        self,
        max_changes: int = 100,
        max_bytes: int = 1048576,
        empty: bool = True,
        log_bytes: int = 0,
        raw_bytes: int = 0,
    ) -> bytes | None: ...
    @property
    def sent(self) -> dict[int, int]: ...
    @property
    def passed(self) -> bool: ...
    @property
    def unread_bytes(self) -> int: ...
    def caught_up(self) -> bool: ...
    def pending(self) -> int: ...
    def idle(self) -> bool: ...
    @property
    def awaits_claim(self) -> bool: ...
    def replay_records(self, acked: dict[int, int]) -> None: ...
    def set_eager(self, eager: bool) -> None: ...
    def close(self) -> None: ...
