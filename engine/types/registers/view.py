"""The embedded views of multi-value registers, flags, and max and min registers."""

from typing import ClassVar, Literal

from everwrite.api.views import View
from everwrite.bindings.access import as_bytes
from everwrite.types.registers import register_access


class MultiRegister(View):
    """A register that keeps every one of concurrent values until a write has seen them.

    >>> import tempfile, everwrite
    >>> here, there = (everwrite.open(tempfile.mkdtemp(), "os") for _ in range(2))
    >>> here.multi(b"cart").set(b"apples")
    >>> there.multi(b"cart").set(b"pears")
    >>> _ = everwrite.sync(here, there)
    >>> sorted(here.multi(b"cart").values)
    [b'apples', b'pears']
    >>> here.multi(b"cart").set(b"apples and pears")
    >>> here.multi(b"cart").values
    (b'apples and pears',)
    >>> here.close(), there.close()
    (None, None)
    """

    WRITES: ClassVar[tuple[str, ...]] = ("set", "clear")

    def set(self, value: bytes) -> None:
        """Write a value in the place of all that this store has seen.

        Raises WrongTypeError when the key holds another type, TooLargeError over 64 MiB.
        """
        register_access.multi_set(self._store, self.key, as_bytes(value))

    @property
    def values(self) -> tuple[bytes, ...]:
        """The values that no write has replaced, oldest first; more than one after concurrent writes."""
        return register_access.multi_values(self._store, self.key)


class Flag(View):
    """A flag in which enabling wins: what a disable hadn't seen survives it.

    >>> import tempfile, everwrite
    >>> db = everwrite.open(tempfile.mkdtemp(), "os")
    >>> db.flag(b"dark mode").enable()
    >>> db.flag(b"dark mode").enabled
    True
    >>> db.flag(b"dark mode").disable()
    >>> bool(db.flag(b"dark mode")), db.kind(b"dark mode")
    (False, 'none')
    >>> db.close()
    """

    WRITES: ClassVar[tuple[str, ...]] = ("enable", "disable", "clear")

    def enable(self) -> None:
        """Enable the flag. Raises WrongTypeError when the key holds another type."""
        register_access.flag_enable(self._store, self.key)

    def disable(self) -> None:
        """Take away every enabling that this store has seen. Raises as `enable`."""
        register_access.flag_disable(self._store, self.key)

    @property
    def enabled(self) -> bool:
        """Whether it is enabled. A disabled flag and a key that doesn't exist are the same."""
        return register_access.flag_enabled(self._store, self.key)

    def __bool__(self) -> bool:
        return self.enabled


class _Extreme(View):
    WRITES: ClassVar[tuple[str, ...]] = ("update", "clear")
    _of: ClassVar[Literal["max", "min"]]

    def update(self, value: int) -> int:
        """Write `value` if it beats what this store shows; returns what shows then.

        Raises WrongTypeError when the key holds another type, OverflowError when `value` isn't of 64 bits with sign.
        """
        return register_access.extreme_update(self._store, self.key, self._of, value)

    @property
    def value(self) -> int | None:
        """The value; None when the key doesn't exist."""
        return register_access.extreme_value(self._store, self.key, self._of)


class MaxRegister(_Extreme):
    """The largest integer that any store has written and no `clear` has seen.

    >>> import tempfile, everwrite
    >>> db = everwrite.open(tempfile.mkdtemp(), "os")
    >>> [db.max(b"best score").update(score) for score in (10, 7, 12)]
    [10, 10, 12]
    >>> db.max(b"best score").value
    12
    >>> db.close()
    """

    _of = "max"


class MinRegister(_Extreme):
    """The smallest integer that any store has written and no `clear` has seen.

    >>> import tempfile, everwrite
    >>> db = everwrite.open(tempfile.mkdtemp(), "os")
    >>> [db.min(b"best time").update(seconds) for seconds in (62, 65, 59)]
    [62, 62, 59]
    >>> db.close()
    """

    _of = "min"
