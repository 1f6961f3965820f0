from everwrite.replica.store import Store

MIN_ID: bytes
MAX_ID: bytes

def set_region(store: Store, region: str | None) -> None: ...
def entries(
    store: Store,
    key: bytes,
    low: bytes = ...,
    high: bytes = ...,
    count: int | None = None,
    *,
    reverse: bool = False,
    after: dict[int, bytes] | None = None,
) -> list[tuple[bytes, list[bytes]]]: ...
