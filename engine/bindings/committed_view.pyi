from collections.abc import Iterator
from typing import Any, Self

from typing_extensions import disjoint_base

from everwrite.replica.store import Store

__all__ = ["CommittedView"]

@disjoint_base
class CommittedView:
    partitions: bytes
    def __new__(cls, store: Store, partitions: bytes) -> Self: ...
    def state_before(self, key: bytes, origin: int, timestamp: int) -> bytes | None: ...
    def resync_batches(self, *arguments: Any, **options: Any) -> Iterator[bytes]: ...
    def close(self) -> None: ...
