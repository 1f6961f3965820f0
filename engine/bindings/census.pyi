from everwrite.replica.store import Store

def count_expiring(
    store: Store, start: bytes, limit: int, prefix: bytes = b""
) -> tuple[list[tuple[int, int, float]], bytes | None]: ...
