from collections.abc import Callable

from everwrite.replica.store import Store

__all__ = ["await_room", "repeats_postponed"]

def await_room(store: Store, *, replicated: bool = False) -> bool: ...
def repeats_postponed[**P, T](write: Callable[P, T]) -> Callable[P, T]: ...
