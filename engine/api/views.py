"""What the embedded views share. Each type has its own in `types/NAME/view.py`."""

import operator
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from typing import TYPE_CHECKING, ClassVar, SupportsIndex, cast

from everwrite.api.declarations import write
from everwrite.bindings import access
from everwrite.replica.store import Store

if TYPE_CHECKING:
    from everwrite.api.database import Database

PAGE = 1000  # elements that an iterator reads under the lock


class StoreMixin:
    """A mixin for a store, or for a handle, whose own `_store` hides the property."""

    __slots__ = ()

    @property
    def _store(self) -> Database:
        return cast("Database", self)


class View:
    """A key seen as one type. It need not exist. Operations raise WrongTypeError if it has another type."""

    WRITES: ClassVar[tuple[str, ...]] = ()  # what a batch can record: the declared writes, and those that a view lists

    def __init_subclass__(cls) -> None:
        declared = [name for each in (cls, View) for name, value in vars(each).items() if hasattr(value, "writes")]
        cls.WRITES = (*declared, *cls.WRITES)

    def __init__(self, store: Store, key: bytes) -> None:
        self._store = store
        self.key = key

    @write("DEL", "repeatable")
    def clear(self) -> None:
        """Delete the key: what this replica has seen of it is gone, concurrent writes stay."""
        access.delete(self._store, self.key)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.key!r})"


class PagedItems(ItemsView[bytes, bytes]):
    """The items of `mapping` as `read` yields them, in pages: a key that is deleted meanwhile causes no KeyError."""

    def __init__(self, mapping: Mapping[bytes, bytes], read: Callable[[], Iterator[tuple[bytes, bytes]]]) -> None:
        super().__init__(mapping)
        self._read = read

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        return self._read()


class PagedValues(ValuesView[bytes]):
    """The values of such items."""

    def __init__(self, mapping: Mapping[bytes, bytes], read: Callable[[], Iterator[bytes]]) -> None:
        super().__init__(mapping)
        self._read = read

    def __iter__(self) -> Iterator[bytes]:
        return self._read()

    def __contains__(self, value: object) -> bool:
        return any(each == value for each in self)


def elements_of(store: Store, key: bytes, of: str) -> Iterator[tuple[bytes, bytes]]:
    """The names and values of a set or map, read in pages."""
    start = b""
    while page := access.elements(store, key, of, start, PAGE):
        yield from page
        if len(page) < PAGE:
            return
        start = page[-1][0] + b"\0"


def counted_from(index: SupportsIndex) -> tuple[int, bool]:
    """An index as Python counts it: from which end, and how far."""
    index = operator.index(index)
    return (index, False) if index >= 0 else (-1 - index, True)
