"""The client's view of a counter."""

from typing import Unpack

from everwrite.client.commands import Command, Options, nothing
from everwrite.client.modes import Mode, key_operation
from everwrite.client.views import View


class Counter(View[Mode]):
    """A counter: the increments of all regions add up, each exactly once."""

    @key_operation
    def increment(self, n: int = 1, /, **options: Unpack[Options]) -> Command[int]:
        """Add `n`; returns the value on the node that was asked. Raises NotAnIntegerError, OverflowError."""
        return self._on("INCRBY", [n], int, options)

    @key_operation
    def decrement(self, n: int = 1, /, **options: Unpack[Options]) -> Command[int]:
        """Subtract `n`; returns the value on the node that was asked. Raises as `increment`."""
        return self._on("DECRBY", [n], int, options)

    @key_operation
    def value(self, /, **options: Unpack[Options]) -> Command[int]:
        """The value; 0 when the key doesn't exist. Raises ValueError when it holds other text."""
        return self._on("GET", (), lambda reply: 0 if reply is None else int(reply), options)

    @key_operation
    def reset(self, /, **options: Unpack[Options]) -> Command[None]:
        """Delete the key: increments that the node has seen are gone, concurrent ones stay."""
        return self._on("DEL", (), nothing, options)
