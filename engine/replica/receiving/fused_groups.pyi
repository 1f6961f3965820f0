from collections.abc import Iterable

from everwrite.crdt.batch import Batch
from everwrite.crdt.need import Need
from everwrite.replica.store import Store

__all__ = ["fuse_groups", "note_transactions", "waive_transactions"]

def note_transactions(store: Store, need: Need, positions: dict[int, int]) -> None: ...
def waive_transactions(store: Store, origin: int, timestamp: int) -> None: ...
def fuse_groups(batches: Iterable[Batch], origin: int, after: int, upto: int) -> bytes | None: ...
