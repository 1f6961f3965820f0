from collections.abc import Callable
from typing import Any, Self

from typing_extensions import disjoint_base

from everwrite.storage.compaction import CompactionFilter
from everwrite.storage.lsm_files import LsmFiles
from everwrite.storage.manifest import TableInfo
from everwrite.storage.picker import CompactionStep

STEP_BLOCKS_MAX: int

@disjoint_base
class TableView(CompactionFilter):
    def __new__(
        cls,
        lsm: LsmFiles,
        terms: Callable[[], tuple[Any, ...]] = ...,
        make_filter: Callable[..., CompactionFilter] | None = None,
    ) -> Self: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, *_: object) -> None: ...
    @property
    def tables(self) -> tuple[TableInfo, ...]: ...
    @property
    def terms(self) -> tuple[Any, ...]: ...
    @property
    def collector(self) -> CompactionFilter | None: ...
    def write(self, step: CompactionStep, urgent: bool) -> tuple[TableInfo | None, dict[int, tuple[bytes, int]]]: ...
