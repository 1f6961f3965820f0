from typing import Self

from typing_extensions import disjoint_base

from everwrite.bindings.mapping import StoreMapping
from everwrite.replica.store import Store
from everwrite.storage.manifest import Manifest, TableInfo

@disjoint_base
class FrozenStore(StoreMapping):
    manifest: Manifest
    checkpoint: bytes
    log_end: int
    digest_at_start: bytes
    @classmethod
    def of(cls, parent: Store, with_checkpoint: bool = False, with_digest: bool = False) -> Self: ...
    @classmethod
    def for_inspection(cls, parent: Store) -> Self: ...
    @classmethod
    def for_backup(cls, parent: Store) -> Self: ...
    def write_memory(self, path: str, number: int) -> TableInfo | None: ...
    def let_go(self) -> None: ...

class NoCommits: ...
