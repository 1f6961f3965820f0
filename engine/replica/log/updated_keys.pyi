from collections.abc import Mapping

from everwrite.replica.store import Store

def updated_keys(
    store: Store, after: Mapping[int, int], partitions: bytes, bits: int, start: bytes
) -> tuple[list[bytes], bytes | None]: ...
def logged_keys(store: Store, after: Mapping[int, int], since: int) -> list[bytes] | None: ...
