from everwrite.replica.store import Store

def newest_write(store: Store, key: bytes) -> tuple[int, int]: ...
def newest_register(store: Store, key: bytes) -> tuple[int, int]: ...
def run_windowed(
    store: Store,
    words: list[bytes],
    protocol: int,
    end: int = 0,
    *,
    again: bool = False,
    existence: list[bool] | None = None,
) -> tuple[bytes, bool] | None: ...
