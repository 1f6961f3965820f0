"""Handles on counters, sets and maps, which the methods `counter`, `set` and `map` of a `Database` return."""

import re
from collections.abc import Callable, ItemsView, Iterator, Mapping, MutableMapping, ValuesView

from everwrite.api.register_views import View
from everwrite.bindings import access
from everwrite.bindings.access import as_bytes
from everwrite.errors import NotAnIntegerError, shown_key
from everwrite.replica.store import Store
from everwrite.util.integers import int64

__all__ = ["Counter", "MapView", "PagedItems", "PagedValues", "SetView"]

_PAGE = 1000
_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")


class Counter(View):
    """A counter: increments of all stores add up, each exactly once. Made by `Database.counter`.

    A reset takes away the increments that it has seen, and no others.
    """

    WRITES = ("increment", "decrement", "reset", "clear")

    def increment(self, n: int = 1) -> int:
        """Add `n`; returns the new value.

        Raises WrongTypeError when the key holds a set or map, NotAnIntegerError when it holds
        other text, OverflowError when the result would leave 64 bits.
        """
        return access.increment(self._store, self.key, int64(n, "amount"))

    def decrement(self, n: int = 1) -> int:
        """Subtract `n`; returns the new value. Raises as `increment`."""
        return self.increment(-n)

    @property
    def value(self) -> int:
        """The value now; 0 when the key doesn't exist. Raises NotAnIntegerError when it holds other text."""
        text = access.get(self._store, self.key)
        if text is None:
            return 0
        # Stricter than int(): what shows as a number can be incremented.
        number = int(text) if _INTEGER.fullmatch(text) else None
        if number is None or not -(1 << 63) <= number < 1 << 63:
            raise NotAnIntegerError(f"key {shown_key(self.key)}: it holds text that is not a 64-bit integer")
        return number

    def reset(self) -> None:
        """Delete the key: increments that this store has seen are gone, concurrent ones stay."""
        self.clear()


class SetView(View):
    """An add-wins set of bytes: an add that a remove hadn't seen survives it. Made by `Database.set`."""

    WRITES = ("add", "discard", "remove", "clear")

    def add(self, *elements: bytes) -> None:
        """Add elements, together as one update. Raises WrongTypeError when the key holds another type."""
        access.set_add(self._store, self.key, [as_bytes(element) for element in elements])

    def discard(self, *elements: bytes) -> None:
        """Remove elements if they are there, together as one update. Raises as `add`."""
        access.remove_elements(self._store, self.key, "set", [as_bytes(element) for element in elements])

    def remove(self, element: bytes) -> None:
        """Remove an element; raises KeyError when it isn't there."""
        if not access.remove_elements(self._store, self.key, "set", [as_bytes(element)]):
            raise KeyError(element)

    def __contains__(self, element: object) -> bool:
        return access.set_contains(self._store, self.key, as_bytes(element))

    def __len__(self) -> int:
        return access.cardinality(self._store, self.key, "set")

    def __iter__(self) -> Iterator[bytes]:
        """The elements in byte order. Adding and removing meanwhile is allowed."""
        for element, _ in _elements(self._store, self.key, "set"):
            yield element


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


class MapView(View, MutableMapping[bytes, bytes]):
    """A map of fields to bytes; a field may also be counted up. Made by `Database.map`.

    Of concurrent writes of a field the newest shows; a write that a delete hadn't seen survives it.
    """

    WRITES = ("__setitem__", "__delitem__", "set", "increment", "pop", "update", "setdefault", "clear")

    def __getitem__(self, field: bytes) -> bytes:
        value = access.map_get(self._store, self.key, as_bytes(field))
        if value is None:
            raise KeyError(field)
        return value

    def __setitem__(self, field: bytes, value: bytes) -> None:
        access.map_set(self._store, self.key, [as_bytes(field), as_bytes(value)])

    def __delitem__(self, field: bytes) -> None:
        if not access.remove_elements(self._store, self.key, "map", [as_bytes(field)]):
            raise KeyError(field)

    def set(self, fields: Mapping[bytes, bytes]) -> None:
        """Write several fields together as one update."""
        access.map_set(self._store, self.key, [as_bytes(each) for pair in fields.items() for each in pair])

    def increment(self, field: bytes, n: int = 1) -> int:
        """Add `n` to a field (absent: 0); returns the new value. Raises as `Counter.increment`."""
        return access.map_increment(self._store, self.key, as_bytes(field), int64(n, "amount"))

    def pairs(self) -> Iterator[tuple[bytes, bytes]]:
        """Fields and values in byte order of the fields. Writing and deleting meanwhile is allowed."""
        return _elements(self._store, self.key, "map")

    def items(self) -> ItemsView[bytes, bytes]:
        """A view of fields and values, in byte order of the fields."""
        return PagedItems(self, self.pairs)

    def values(self) -> ValuesView[bytes]:
        """A view of the values, in byte order of the fields."""
        return PagedValues(self, lambda: (value for _, value in self.pairs()))

    def __iter__(self) -> Iterator[bytes]:
        for field, _ in _elements(self._store, self.key, "map"):
            yield field

    def __len__(self) -> int:
        return access.cardinality(self._store, self.key, "map")


def _elements(store: Store, key: bytes, of: str) -> Iterator[tuple[bytes, bytes]]:
    start = b""
    while page := access.elements(store, key, of, start, _PAGE):
        yield from page
        if len(page) < _PAGE:
            return
        start = page[-1][0] + b"\0"
