"""The client's views of multi-value registers, flags, and max and min registers."""

from typing import ClassVar, Unpack

from everwrite.client.commands import Command, Options, checked_bytes, nothing
from everwrite.client.modes import Mode, key_operation
from everwrite.client.views import View, optional
from everwrite.util.integers import int64


class Flag(View[Mode]):
    """A flag in which enabling wins over a concurrent disabling."""

    @key_operation
    def enable(self, /, **options: Unpack[Options]) -> Command[None]:
        """Enable the flag."""
        return self._on("EW.SETFLAG", [1], nothing, options)

    @key_operation
    def disable(self, /, **options: Unpack[Options]) -> Command[None]:
        """Disable the flag. A concurrent `enable` wins."""
        return self._on("EW.SETFLAG", [0], nothing, options)

    @key_operation
    def enabled(self, /, **options: Unpack[Options]) -> Command[bool]:
        """Whether the flag is enabled. A missing key is disabled."""
        return self._on("EW.GETFLAG", (), bool, options)


class MultiRegister(View[Mode]):
    """A register that keeps all concurrent values until a write has seen them."""

    @key_operation
    def set(self, value: bytes, /, **options: Unpack[Options]) -> Command[None]:
        """Replace all values that the node has seen."""
        return self._on("EW.SETMULTI", [checked_bytes(value)], nothing, options)

    @key_operation
    def values(self, /, **options: Unpack[Options]) -> Command[tuple[bytes, ...]]:
        """The values that no write has replaced, oldest first; several after concurrent writes."""
        return self._on("EW.GETMULTI", (), tuple, options)


class _Extreme(View[Mode]):
    _of: ClassVar[str]

    @key_operation
    def update(self, value: int, /, **options: Unpack[Options]) -> Command[int]:
        """Write `value` if it beats the current one, and return the result. Raises OverflowError beyond 64 bits."""
        return self._on(f"EW.SET{self._of}", [int64(value)], int, options)

    @key_operation
    def value(self, /, **options: Unpack[Options]) -> Command[int | None]:
        """The value; None if the key does not exist."""
        return self._on(f"EW.GET{self._of}", (), optional(int), options)


class MaxRegister(_Extreme[Mode]):
    """The greatest integer that any region has written."""

    _of = "MAX"


class MinRegister(_Extreme[Mode]):
    """The least integer that any region has written."""

    _of = "MIN"
