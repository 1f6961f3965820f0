"""The client's view of a list."""

from collections.abc import Iterable
from typing import Unpack

from everwrite.client.commands import Command, Options, checked_bytes, nothing
from everwrite.client.modes import Mode, key_operation
from everwrite.client.views import View, redis_range, required
from everwrite.util.integers import int64


class SequenceView(View[Mode]):
    """A list in which concurrent inserts all survive. Two regions can pop the same item."""

    @key_operation
    def append(self, value: bytes, /, **options: Unpack[Options]) -> Command[int]:
        """Add an item at the end. Returns the new length."""
        return self._on("RPUSH", [checked_bytes(value)], int, options)

    @key_operation
    def appendleft(self, value: bytes, /, **options: Unpack[Options]) -> Command[int]:
        """Add an item at the front. Returns the new length."""
        return self._on("LPUSH", [checked_bytes(value)], int, options)

    @key_operation
    def extend(self, values: Iterable[bytes], /, **options: Unpack[Options]) -> Command[int]:
        """Add items at the end, as one update. Returns the new length."""
        items = [*map(checked_bytes, values)]
        return self._on("RPUSH" if items else "LLEN", items, int, options)

    @key_operation
    def pop(self, /, **options: Unpack[Options]) -> Command[bytes]:
        """Remove and return the last item. Raises IndexError if the list is empty."""
        return self._on("RPOP", (), required(bytes, lambda: IndexError("pop from an empty list")), options)

    @key_operation
    def popleft(self, /, **options: Unpack[Options]) -> Command[bytes]:
        """Remove and return the first item. Raises IndexError if the list is empty."""
        return self._on("LPOP", (), required(bytes, lambda: IndexError("pop from an empty list")), options)

    @key_operation
    def at(self, index: int, /, **options: Unpack[Options]) -> Command[bytes]:
        """The item at an index; a negative one counts from the end. Raises IndexError."""
        return self._on("LINDEX", [int64(index)], required(bytes, lambda: IndexError(index)), options)

    @key_operation
    def put(self, index: int, value: bytes, /, **options: Unpack[Options]) -> Command[None]:
        """Replace the item at an index. Raises ServerError if there is none."""
        return self._on("LSET", [int64(index), checked_bytes(value)], nothing, options)

    @key_operation
    def slice(
        self, /, start: int | None = None, stop: int | None = None, **options: Unpack[Options]
    ) -> Command[list[bytes]]:
        """The items `[start:stop]`, as of a Python list; by default all."""
        return self._on("LRANGE", redis_range(start, stop), list, options)

    @key_operation
    def trim(self, /, start: int | None = None, stop: int | None = None, **options: Unpack[Options]) -> Command[None]:
        """Keep only the items `[start:stop]`."""
        return self._on("LTRIM", redis_range(start, stop), nothing, options)

    @key_operation
    def remove(self, value: bytes, /, **options: Unpack[Options]) -> Command[bool]:
        """Remove the first item that equals `value`. Returns whether there was one."""
        return self._on("LREM", [1, checked_bytes(value)], bool, options)

    @key_operation
    def size(self, /, **options: Unpack[Options]) -> Command[int]:
        """The number of items."""
        return self._on("LLEN", (), int, options)
