"""The embedded view of a set."""

from collections.abc import Iterator

from everwrite.api.views import View, elements_of
from everwrite.bindings import access
from everwrite.bindings.access import as_bytes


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
        for element, _ in elements_of(self._store, self.key, "set"):
            yield element
