from everwrite.crdt.key_filter import KeyFilter
from everwrite.crdt.ttl.expiry_bound import ExpiryBound
from everwrite.replica.store import Store

def count_expired(store: Store, limit: int = ...) -> tuple[list[int], int, bool]: ...
def reap_created(
    store: Store, limit: int, bound: ExpiryBound, created_after: int, cursor: bytes
) -> tuple[int, bytes]: ...
def reap_chosen(
    store: Store, limit: int, bound: ExpiryBound, chosen: KeyFilter, cursor: bytes
) -> tuple[int, bytes]: ...
