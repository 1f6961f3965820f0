from collections.abc import Generator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from everwrite.crdt.horizons import Horizon
from everwrite.crdt.key_filter import KeyFilter
from everwrite.crdt.placement import PlacementRule
from everwrite.replica.store import Store

ITEM: np.dtype[np.void]

def scan_portions(
    store: Store,
    leaves: Sequence[int] | NDArray[np.int64] | NDArray[np.uint64],
    horizon: Horizon | None = None,
    *,
    by_hash: bool | None = None,
    placement: PlacementRule | None = None,
    withheld: KeyFilter | None = None,
) -> Generator[None, None, tuple[NDArray[Any], list[bytes]]]: ...
def sum_portions(
    store: Store,
    leaves: NDArray[np.int64],
    horizon: Horizon | None,
    placement: PlacementRule | None = None,
    withheld: KeyFilter | None = None,
) -> Generator[None, None, bytes]: ...
def keys_in(keyspace: object, leaves: Sequence[int] | NDArray[np.int64] | NDArray[np.uint64]) -> list[bytes]: ...
def keys_from(
    keyspace: object, leaves: Sequence[int], start: bytes, count: int
) -> tuple[list[bytes], bytes | None]: ...
def finished[T](portions: Generator[object, None, T]) -> T: ...
