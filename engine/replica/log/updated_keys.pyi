from collections.abc import Mapping

from everwrite.crdt.partitions import PartitionSet
from everwrite.replica.store import Store

def key_page(
    keys: object,
    start: bytes,
    limit: int = ...,
    scope: PartitionSet | None = None,
    after: Mapping[int, int] | None = None,
) -> tuple[list[bytes], bytes | None]: ...
def updated_keys(
    store: Store, after: Mapping[int, int], partitions: bytes, bits: int, start: bytes
) -> tuple[list[bytes], bytes | None]: ...
def logged_keys(store: Store, after: Mapping[int, int], since: int) -> list[bytes] | None: ...
def user_changes_in(body: bytes) -> list[tuple[bytes, int, int]]: ...
