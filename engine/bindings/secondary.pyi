import os

from typing_extensions import disjoint_base

from everwrite.bindings.mapping import StoreMapping

@disjoint_base
class SecondaryStore(StoreMapping):
    def __init__(self, path: str | os.PathLike[str], *, block_cache_bytes: int | str, mapped_reads: bool) -> None: ...
    def refresh(self) -> None: ...
    def check_writer(self) -> None: ...
