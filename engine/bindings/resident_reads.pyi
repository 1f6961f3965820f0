from collections.abc import Callable

from everwrite.replica.store import Store

def without_waiting[T](store: Store, read: Callable[[], T]) -> T: ...
