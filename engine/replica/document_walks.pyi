from collections.abc import Iterator

from everwrite.replica.store import Store

__all__ = ["read_lazily", "shown_entries"]

def read_lazily(store: Store, key: bytes, bytes_max: int) -> object: ...
def shown_entries(keys: object) -> Iterator[tuple[bytes, bytes]]: ...
