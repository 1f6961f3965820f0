from collections.abc import Sequence

from typing_extensions import disjoint_base

from everwrite.storage.manifest import TableInfo

TABLES_MAX: int
WINDOW: int
INDEX_ENTRIES: int

@disjoint_base
class CompactionFilter:
    def resume(self, summary: object) -> None: ...
    def summary(self) -> object: ...

def pick_run(tables: Sequence[TableInfo]) -> tuple[int, int] | None: ...
def pick_all(tables: Sequence[TableInfo]) -> tuple[int, int] | None: ...
