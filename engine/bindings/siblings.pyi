from collections.abc import Mapping
from typing import NamedTuple

from everwrite.replica.store import Store

POLICIES: dict[str, int]

class Sibling(NamedTuple):
    value: bytes
    origin: int
    timestamp: int

class Siblings(NamedTuple):
    values: tuple[Sibling, ...]
    context: dict[int, int]

def set_policies(store: Store, policies: Mapping[bytes, str]) -> None: ...
def set_peers(store: Store, *, other_regions: bool, region_count: int = 0, finalized: bool = True) -> None: ...
def siblings(store: Store, key: bytes) -> Siblings: ...
def resolve(store: Store, key: bytes, value: bytes, context: Mapping[int, int]) -> None: ...
