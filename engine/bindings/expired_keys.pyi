from everwrite.crdt.key_filter import KeyFilter
from everwrite.crdt.ttl.expiry_bound import ExpiryBound
from everwrite.keys.ttl.expiry import ReapScan
from everwrite.replica.store import Store

def may_expire_within(store: Store, milliseconds: int) -> bool: ...
def count_expired(store: Store, limit: int = ..., scan: ReapScan | None = None) -> tuple[list[int], int, bool]: ...
def reap_some(
    store: Store,
    limit: int,
    bound: ExpiryBound,
    chosen: KeyFilter | None,
    created_after: int,
    cursor: bytes,
    scan: ReapScan | None = None,
) -> tuple[int, bytes]: ...
