"""The client's view of a set."""

from typing import Unpack

from everwrite.client.commands import Command, Options, checked_bytes
from everwrite.client.modes import Mode, key_operation
from everwrite.client.views import View


class Set(View[Mode]):
    """An add-wins set."""

    @key_operation
    def add(self, /, *elements: bytes, **options: Unpack[Options]) -> Command[int]:
        """Add elements as one update; how many are new."""
        return self._on_all("SADD", elements, int, options, 0)

    @key_operation
    def discard(self, /, *elements: bytes, **options: Unpack[Options]) -> Command[int]:
        """Remove elements, as one update, those that are there; how many were."""
        return self._on_all("SREM", elements, int, options, 0)

    @key_operation
    def contains(self, element: bytes, /, **options: Unpack[Options]) -> Command[bool]:
        """Whether the element is there."""
        return self._on("SISMEMBER", [checked_bytes(element)], bool, options)

    @key_operation
    def members(self, /, **options: Unpack[Options]) -> Command[set[bytes]]:
        """All elements."""
        return self._on("SMEMBERS", (), set, options)

    @key_operation
    def size(self, /, **options: Unpack[Options]) -> Command[int]:
        """The number of elements."""
        return self._on("SCARD", (), int, options)
