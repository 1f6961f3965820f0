from collections.abc import Callable
from typing import TypeVar

from everwrite.replica.store import Store

_T = TypeVar("_T")

def without_waiting(store: Store, read: Callable[[], _T]) -> _T: ...
