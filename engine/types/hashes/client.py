"""The client's view of a map."""

from collections.abc import Iterable, Mapping
from typing import Unpack

from everwrite.client.commands import Command, Options, checked_bytes
from everwrite.client.modes import Mode, key_operation
from everwrite.client.views import View


class Map(View[Mode]):
    """A map of fields to bytes; a field can also be incremented."""

    @key_operation
    def get(self, field: bytes, default: bytes | None = None, /, **options: Unpack[Options]) -> Command[bytes | None]:
        """The value of a field; `default` when it isn't there."""
        return self._on("HGET", [checked_bytes(field)], lambda reply: default if reply is None else reply, options)

    @key_operation
    def get_many(self, fields: Iterable[bytes], /, **options: Unpack[Options]) -> Command[list[bytes | None]]:
        """The values of several fields; None for one that isn't there."""
        return self._on_all("HMGET", list(fields), list, options, [])

    @key_operation
    def put(self, field: bytes, value: bytes, /, **options: Unpack[Options]) -> Command[bool]:
        """Write a field; whether it is new."""
        return self._on("HSET", [checked_bytes(field), checked_bytes(value)], bool, options)

    @key_operation
    def set(self, fields: Mapping[bytes, bytes], /, **options: Unpack[Options]) -> Command[int]:
        """Write several fields as one update; how many are new."""
        return self._on_all("HSET", [each for pair in fields.items() for each in pair], int, options, 0)

    @key_operation
    def discard(self, /, *fields: bytes, **options: Unpack[Options]) -> Command[int]:
        """Remove fields, as one update, those that are there; how many were."""
        return self._on_all("HDEL", fields, int, options, 0)

    @key_operation
    def increment(self, field: bytes, n: int = 1, /, **options: Unpack[Options]) -> Command[int]:
        """Add `n` to a field (absent: 0); returns its value on the node that was asked. Raises as `increment`."""
        return self._on("HINCRBY", [checked_bytes(field), n], int, options)

    @key_operation
    def contains(self, field: bytes, /, **options: Unpack[Options]) -> Command[bool]:
        """Whether the field is there."""
        return self._on("HEXISTS", [checked_bytes(field)], bool, options)

    @key_operation
    def items(self, /, **options: Unpack[Options]) -> Command[dict[bytes, bytes]]:
        """All fields and values."""
        return self._on("HGETALL", (), dict, options)

    @key_operation
    def size(self, /, **options: Unpack[Options]) -> Command[int]:
        """The number of fields."""
        return self._on("HLEN", (), int, options)
