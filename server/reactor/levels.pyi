from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol, Self, SupportsInt

from typing_extensions import disjoint_base

from everwrite.server.reactor.connections import Connections
from everwrite.server.reactor.quorums import Quorums

class _Asker(Protocol):
    def __call__(self, number: int, level: int, parts: list[tuple[int, int, bytes]], seconds: float, /) -> object: ...

@disjoint_base
class LeveledConnections(Connections):
    def __new__(cls, *serving: object, clients_max: int = 10000, buffer_bytes_max: int = ...) -> Self: ...
    @property
    def quorums(self) -> Quorums: ...
    def set_levels(
        self,
        asker: _Asker,
        *,
        consistency: SupportsInt,
        timeout_seconds: float,
        buckets: Mapping[bytes, SupportsInt] | None = None,
    ) -> None: ...
    def set_homes(self, homes: Mapping[bytes, SupportsInt]) -> None: ...
    def level_of_keys(self, keys: Iterable[bytes]) -> int: ...
    def set_members(self, alive: int, acked: Sequence[int], *, recovering: bool = False) -> None: ...
    def set_ring(
        self,
        epoch: int,
        bits: int,
        serving: bytes,
        read: Sequence[int],
        writes: Sequence[int],
        joint: Sequence[int],
    ) -> None: ...
    def answered(self, number: int, received: int, required: int) -> None: ...
    def expire(self) -> None: ...
    @property
    def waiting(self) -> int: ...
    def level_statistics(self) -> dict[str, int]: ...
