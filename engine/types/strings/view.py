"""The operations of a counter."""

import re

from everwrite.api.declarations import accessor, read, write
from everwrite.api.views import View
from everwrite.bindings import access
from everwrite.errors import NotAnIntegerError, shown_key
from everwrite.util.integers import int64

_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")


@accessor("counter", "The counter at `key`; it exists from its first increment on.")
class Counter(View):
    """A counter: increments of all replicas add up, each exactly once.

    A reset takes away the increments that it has seen, and no others.
    """

    @write("INCRBY n")
    def increment(self, n: int = 1) -> int:
        """Add `n`; returns the new value on this replica.

        Raises WrongTypeError when the key holds a set or map, NotAnIntegerError when it holds
        other text, OverflowError when the result would leave 64 bits.
        """
        return access.increment(self._store, self.key, int64(n, "amount"))

    @write("DECRBY n")
    def decrement(self, n: int = 1) -> int:
        """Subtract `n`; returns the new value. Raises as `increment`."""
        return self.increment(-n)

    @property
    @read("GET", reply=lambda reply: 0 if reply is None else int(reply))
    def value(self) -> int:
        """The value; 0 without the key. Other text raises NotAnIntegerError, or in the client ValueError."""
        text = access.get(self._store, self.key)
        if text is None:
            return 0
        # Stricter than int(): what shows as a number can be incremented.
        number = int(text) if _INTEGER.fullmatch(text) else None
        if number is None or not -(1 << 63) <= number < 1 << 63:
            raise NotAnIntegerError(f"key {shown_key(self.key)}: it holds text that is not a 64-bit integer")
        return number

    @write("DEL", "repeatable")
    def reset(self) -> None:
        """Delete the key: increments that this replica has seen are gone, concurrent ones stay."""
        self.clear()
