from everwrite.replica.store import Store

__all__ = ["read_lazily"]

def read_lazily(store: Store, key: bytes, bytes_max: int) -> object: ...
