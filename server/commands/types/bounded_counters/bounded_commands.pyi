from collections.abc import Callable
from typing import NamedTuple

from everwrite.replica.store import Store

class Want(NamedTuple):
    needed: int
    limit: int = 0
    until_ms: int = 0

rights_wanted: dict[int, Callable[[bytes, Want], object]]
quota_shares: dict[int, Callable[[bytes, int], int]]
reclaimable: dict[int, Callable[[], int | None]]

def open_quota(store: Store, key: bytes, limit: int, until_ms: int) -> None: ...
