from collections.abc import Iterable

from everwrite.replica.store import Store

RESTORABLE_KINDS: tuple[str, ...]

def decoded_content(kind: int, data: bytes) -> tuple[tuple[bytes, bytes], ...]: ...
def reinstate(store: Store, key: bytes, kind: str, content: Iterable[tuple[bytes, bytes]]) -> bool: ...
