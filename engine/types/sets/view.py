"""The operations of a set."""

from collections.abc import Iterator

from everwrite.api.declarations import accessor, embedded_write, read, write
from everwrite.api.views import View, elements_of
from everwrite.bindings import access
from everwrite.bindings.access import as_bytes


@accessor("set", "The set at `key`; it exists while it has elements.")
class SetView(View):
    """An add-wins set of bytes: an add that a remove hadn't seen survives it."""

    @write("SADD *elements", "repeatable", returns=int, empty=0)
    def add(self, *elements: bytes) -> None:
        """Add elements as one update. The client returns how many are new."""
        access.set_add(self._store, self.key, [as_bytes(element) for element in elements])

    @write("SREM *elements", "repeatable", returns=int, empty=0)
    def discard(self, *elements: bytes) -> None:
        """Remove elements if they are there, as one update. The client returns how many were."""
        access.remove_elements(self._store, self.key, "set", [as_bytes(element) for element in elements])

    @embedded_write
    def remove(self, element: bytes) -> None:
        """Remove an element; raises KeyError when it isn't there."""
        if not access.remove_elements(self._store, self.key, "set", [as_bytes(element)]):
            raise KeyError(element)

    @read("SISMEMBER element", name="contains")
    def __contains__(self, element: bytes) -> bool:
        """Whether the element is there."""
        return access.set_contains(self._store, self.key, as_bytes(element))

    @read("SCARD", name="size")
    def __len__(self) -> int:
        """The number of elements."""
        return access.cardinality(self._store, self.key, "set")

    @read("SMEMBERS", name="members", returns=set[bytes])
    def __iter__(self) -> Iterator[bytes]:
        """All elements. An embedded iterator has them in byte order, and allows writes meanwhile."""
        for element, _ in elements_of(self._store, self.key, "set"):
            yield element
