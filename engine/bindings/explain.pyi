from typing import Any

from everwrite.replica.store import Store

def why(store: Store, key: bytes) -> dict[str, Any]: ...
