"""The operations of a map."""

from collections.abc import ItemsView, Iterable, Iterator, Mapping, MutableMapping, ValuesView
from typing import Protocol

from everwrite.api.declarations import accessor, embedded_read, embedded_write, read, write
from everwrite.api.views import PagedItems, PagedValues, View, elements_of
from everwrite.bindings import access
from everwrite.bindings.access import as_bytes
from everwrite.util.integers import int64

OTHER_COMMANDS = {"repeatable": "hmset"}


@accessor("map", "The map at `key`; it exists while it has fields.")
class MapView(View, MutableMapping[bytes, bytes]):
    """A map of fields to bytes; a field may also be counted up.

    Of concurrent writes of a field the newest shows; a write that a delete hadn't seen survives it.
    """

    WRITES = ("pop", "update", "setdefault")  # of `MutableMapping`

    def __getitem__(self, field: bytes) -> bytes:
        value = access.map_get(self._store, self.key, as_bytes(field))
        if value is None:
            raise KeyError(field)
        return value

    @write("HSET field value", "repeatable", name="put", returns=bool)
    def __setitem__(self, field: bytes, value: bytes) -> None:
        """Write a field. The client returns whether it is new."""
        access.map_set(self._store, self.key, [as_bytes(field), as_bytes(value)])

    @embedded_write
    def __delitem__(self, field: bytes) -> None:
        if not access.remove_elements(self._store, self.key, "map", [as_bytes(field)]):
            raise KeyError(field)

    @write("HSET *fields", "repeatable", returns=int, empty=0)
    def set(self, fields: Mapping[bytes, bytes]) -> None:
        """Write several fields as one update. The client returns how many are new."""
        access.map_set(self._store, self.key, [as_bytes(each) for pair in fields.items() for each in pair])

    @write("HINCRBY field n")
    def increment(self, field: bytes, n: int = 1) -> int:
        """Add `n` to a field (absent: 0); returns the new value. Raises as `Counter.increment`."""
        return access.map_increment(self._store, self.key, as_bytes(field), int64(n, "amount"))

    @embedded_read
    def pairs(self) -> Iterator[tuple[bytes, bytes]]:
        """Fields and values in byte order of the fields. Writing and deleting meanwhile is allowed."""
        return elements_of(self._store, self.key, "map")

    @read("HGETALL", returns=dict[bytes, bytes])
    def items(self) -> ItemsView[bytes, bytes]:
        """All fields and values: a view in byte order of the fields, or in the client a dict."""
        return PagedItems(self, self.pairs)

    @embedded_read
    def values(self) -> ValuesView[bytes]:
        """A view of the values, in byte order of the fields."""
        return PagedValues(self, lambda: (value for _, value in self.pairs()))

    def __iter__(self) -> Iterator[bytes]:
        for field, _ in elements_of(self._store, self.key, "map"):
            yield field

    @read("HLEN", name="size")
    def __len__(self) -> int:
        """The number of fields."""
        return access.cardinality(self._store, self.key, "map")

    class _ClientOnly(Protocol):
        @read("HGET field", reply=lambda reply, default: default if reply is None else reply)
        def get(self, field: bytes, default: bytes | None = None) -> bytes | None:
            """The value of a field; `default` when it isn't there."""

        @read("HMGET *fields", empty=[])
        def get_many(self, fields: Iterable[bytes]) -> list[bytes | None]:
            """The values of several fields; None for one that isn't there."""

        @read("HEXISTS field")
        def contains(self, field: bytes) -> bool:
            """Whether the field is there."""

        @write("HDEL *fields", "repeatable", empty=0)
        def discard(self, *fields: bytes) -> int:
            """Remove fields as one update. Returns how many existed."""
