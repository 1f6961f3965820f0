"""The value and TTLs of a key without their history. `bindings.contents` reads and writes them."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from everwrite.types.table import types_with

__all__ = ["NO_CONTENT", "KeyContent"]


class KeyContent(NamedTuple):
    """A key's value and TTLs. `kind` is one of `KIND_NAMES`, and times are Unix ms.

    `elements` has a name and a value for each element, or for each of its writes if they all count. A score is text.
    A string has one element with an empty name. A bounded counter has one: its minimum and the amount above it.
    So has a JSON document: the location `[]` and its text.
    """

    kind: str
    elements: Sequence[tuple[bytes, bytes]]
    field_expiries_ms: dict[bytes, int] = {}  # noqa: RUF012  # never modified
    expiry_ms: int | None = None

    def shared_elements(self) -> list[tuple[bytes, bytes]]:
        """The elements that each part needs: the others are only accepted together with a summary."""
        return [each for each in self.elements if each[0] == b"\0"] if self.kind in types_with("summary") else []

    def split(self, elements_max: int, bytes_max: int) -> Iterator[KeyContent]:
        """Parts within these limits, or of one element, which give this content when they are added in order."""
        elements, expiries = self.elements, self.field_expiries_ms
        shared = self.shared_elements()

        def part(start: int, end: int, expiry_ms: int | None = None) -> KeyContent:
            some = elements[start:end]
            ttls = {name: expiries[name] for name, _ in some if name in expiries} if expiries else {}
            return KeyContent(self.kind, [*shared, *some], ttls, expiry_ms)

        start = size = 0
        for index, (name, value) in enumerate(elements):
            size += len(name) + len(value)
            if index > start and (index - start == elements_max or size > bytes_max):
                yield part(start, index)
                start, size = index, len(name) + len(value)
        yield part(start, len(elements), self.expiry_ms)


NO_CONTENT: Final = KeyContent("none", ())
