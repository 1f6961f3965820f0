from typing import final

from everwrite.server.search.indexing.index import Subset
from everwrite.server.search.indexing.indexes import Entry, Indexes
from everwrite.server.search.messages import Partial
from everwrite.server.search.querying.options import Options
from everwrite.server.search.querying.plans import Plan
from everwrite.server.search.steps import Allowance, Steps

__all__ = ["Execution"]

@final
class Execution:
    def __init__(self, indexes: Indexes, entry: Entry, options: Options, plan: Plan, memory: Allowance) -> None: ...
    @property
    def is_stale(self) -> bool: ...
    def run(self, subset: Subset | None, skipped: int) -> Steps[Partial]: ...
