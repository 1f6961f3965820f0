from collections.abc import Collection, Generator

from everwrite.crdt.horizons import Horizon
from everwrite.crdt.key_filter import KeyFilter
from everwrite.crdt.placement import PlacementRule
from everwrite.replica.store import Store

def scan_portions(
    store: Store,
    leaves: Collection[int],
    horizon: Horizon | None = None,
    *,
    by_hash: bool | None = None,
    placement: PlacementRule | None = None,
    withheld: KeyFilter | None = None,
) -> Generator[None, None, tuple[bytes, list[bytes]]]: ...
def sum_portions(
    store: Store,
    leaves: Collection[int],
    horizon: Horizon | None,
    placement: PlacementRule | None = None,
    withheld: KeyFilter | None = None,
) -> Generator[None, None, bytes]: ...
def keys_in_leaves(keyspace: object, leaves: Collection[int]) -> list[bytes]: ...
def rebuild(store: Store) -> bytes: ...
def finished[T](portions: Generator[object, None, T]) -> T: ...
