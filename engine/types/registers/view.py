"""The operations of multi-value registers, flags, and max and min registers."""

from everwrite.api.declarations import accessor, read, write
from everwrite.api.views import View
from everwrite.bindings.access import as_bytes
from everwrite.types.registers import register_access


@accessor("multi", "The multi-value register at `key`; it exists from its first write on.")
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

    @write("EW.SETMULTI value", "repeatable")
    def set(self, value: bytes) -> None:
        """Write a value in the place of all that this replica has seen.

        Raises WrongTypeError when the key holds another type, TooLargeError over 64 MiB.
        """
        register_access.multi_set(self._store, self.key, as_bytes(value))

    @property
    @read("EW.GETMULTI")
    def values(self) -> tuple[bytes, ...]:
        """The values that no write has replaced, oldest first; more than one after concurrent writes."""
        return register_access.multi_values(self._store, self.key)


@accessor("flag", "The flag at `key`; it exists while it is enabled.")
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

    @write("EW.SETFLAG 1", "repeatable")
    def enable(self) -> None:
        """Enable the flag. Raises WrongTypeError when the key holds another type."""
        register_access.flag_enable(self._store, self.key)

    @write("EW.SETFLAG 0", "repeatable")
    def disable(self) -> None:
        """Disable the flag. A concurrent `enable` wins."""
        register_access.flag_disable(self._store, self.key)

    @property
    @read("EW.GETFLAG")
    def enabled(self) -> bool:
        """Whether it is enabled. A disabled flag and a key that doesn't exist are the same."""
        return register_access.flag_enabled(self._store, self.key)

    def __bool__(self) -> bool:
        return self.enabled


@accessor("max", "The max register at `key`; it exists from its first update on.")
class MaxRegister(View):
    """The largest 64-bit integer that any replica has written and no `clear` has seen.

    >>> import tempfile, everwrite
    >>> db = everwrite.open(tempfile.mkdtemp(), "os")
    >>> [db.max(b"best score").update(score) for score in (10, 7, 12)]
    [10, 10, 12]
    >>> db.max(b"best score").value
    12
    >>> db.close()
    """

    @write("EW.SETMAX value", "repeatable")
    def update(self, value: int) -> int:
        """Write `value` if it is greater than the current one, and return the result. Raises OverflowError."""
        return register_access.extreme_update(self._store, self.key, "max", value)

    @property
    @read("EW.GETMAX")
    def value(self) -> int | None:
        """The value; None when the key doesn't exist."""
        return register_access.extreme_value(self._store, self.key, "max")


@accessor("min", "The min register at `key`; it exists from its first update on.")
class MinRegister(View):
    """The smallest 64-bit integer that any replica has written and no `clear` has seen.

    >>> import tempfile, everwrite
    >>> db = everwrite.open(tempfile.mkdtemp(), "os")
    >>> [db.min(b"best time").update(seconds) for seconds in (62, 65, 59)]
    [62, 62, 59]
    >>> db.close()
    """

    @write("EW.SETMIN value", "repeatable")
    def update(self, value: int) -> int:
        """Write `value` if it is less than the current one, and return the result. Raises OverflowError."""
        return register_access.extreme_update(self._store, self.key, "min", value)

    @property
    @read("EW.GETMIN")
    def value(self) -> int | None:
        """The value; None when the key doesn't exist."""
        return register_access.extreme_value(self._store, self.key, "min")
