from typing import Self, final

from everwrite.replica.store import Store

@final
class FreeingSteps:
    def __new__(cls, store: Store) -> Self: ...
    def step(self, limit: int) -> bool: ...

def pending_frees(store: Store) -> int: ...
