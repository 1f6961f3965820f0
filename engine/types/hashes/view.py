"""The embedded view of a map."""

from collections.abc import ItemsView, Iterator, Mapping, MutableMapping, ValuesView

from everwrite.api.views import PagedItems, PagedValues, View, elements_of
from everwrite.bindings import access
from everwrite.bindings.access import as_bytes
from everwrite.util.integers import int64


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
        return elements_of(self._store, self.key, "map")

    def items(self) -> ItemsView[bytes, bytes]:
        """A view of fields and values, in byte order of the fields."""
        return PagedItems(self, self.pairs)

    def values(self) -> ValuesView[bytes]:
        """A view of the values, in byte order of the fields."""
        return PagedValues(self, lambda: (value for _, value in self.pairs()))

    def __iter__(self) -> Iterator[bytes]:
        for field, _ in elements_of(self._store, self.key, "map"):
            yield field

    def __len__(self) -> int:
        return access.cardinality(self._store, self.key, "map")
