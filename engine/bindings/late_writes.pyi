from collections.abc import Mapping

from everwrite.replica.store import Store

def written_after(store: Store, key: bytes, positions: Mapping[int, int]) -> tuple[tuple[bytes, bytes], ...]: ...
