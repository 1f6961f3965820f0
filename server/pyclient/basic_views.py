"""The client's views of a key as a counter, set, map, sketch, flag or register.

Every operation of a view raises WrongTypeError if the key holds another type.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Unpack

from everwrite.client.commands import Arg, Command, Options, answered, checked_bytes, make_command, nothing
from everwrite.client.modes import Modal, Mode, key_operation
from everwrite.client.replies import ErrorReply
from everwrite.errors import TooLargeError
from everwrite.util.integers import int64

if TYPE_CHECKING:
    from everwrite.client.operations import Operations


def optional[T](read: Callable[[Any], T]) -> Callable[[Any], T | None]:
    """A reader that leaves a null reply as None."""
    return lambda reply: None if reply is None else read(reply)


class View(Modal[Mode]):
    """One key as a data type. The key need not exist."""

    def __init__(self, client: Operations[Mode], key: bytes) -> None:
        self._client = client
        self._awaited = client._awaited
        self.key = key

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.key!r}>"

    @key_operation
    def clear(self, /, **options: Unpack[Options]) -> Command[None]:
        """Delete the key: what the node has seen of it is gone, concurrent additions stay."""
        return self._on("DEL", (), nothing, options)

    def _on[T](self, name: str, args: Iterable[Arg], read: Callable[[Any], T], options: Options) -> Command[T]:
        return make_command((name, checked_bytes(self.key), *args), read, options)

    def _on_all[T](
        self, name: str, items: Sequence[bytes], read: Callable[[Any], T], options: Options, idle: T
    ) -> Command[T]:
        """A command on items of bytes. Without any, the result is `idle`, and nothing is sent."""
        return self._on(name, map(checked_bytes, items), read, options) if items else self._idle(idle, options)

    def _idle[T](self, result: T, options: Options) -> Command[T]:
        checked_bytes(self.key)
        return answered(result, options)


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


class HyperLogLog(View[Mode]):
    """An estimate of the number of distinct items, with a standard error of 0.81%."""

    @key_operation
    def add(self, /, *items: bytes, **options: Unpack[Options]) -> Command[bool]:
        """Add items as one update. Returns False if the sketch did not change."""
        return self._on_all("PFADD", items, bool, options, False)

    @key_operation
    def merge(self, /, *others: bytes, **options: Unpack[Options]) -> Command[None]:
        """Add the items of the HyperLogLogs at the keys `others`."""
        return self._on_all("PFMERGE", others, nothing, options, None)

    @key_operation
    def count(self, /, *others: bytes, **options: Unpack[Options]) -> Command[int]:
        """The estimated number of distinct items in this HyperLogLog and those at the keys `others`."""
        return self._on("PFCOUNT", map(checked_bytes, others), int, options)


class BloomFilter(View[Mode]):
    """Tells whether an item was added, with a small rate of false positives."""

    @key_operation
    def reserve(
        self, /, error_rate: float, capacity: int, *, scaling: bool = True, **options: Unpack[Options]
    ) -> Command[None]:
        """Create an empty filter for `capacity` items. Raises ServerError if the key has one."""
        args: list[Arg] = [float(error_rate), operator.index(capacity)]
        return self._on("BF.RESERVE", args if scaling else [*args, "NONSCALING"], nothing, options)

    @key_operation
    def add(self, /, *items: bytes, **options: Unpack[Options]) -> Command[list[bool]]:
        """Add items atomically, and return for each whether it was new in this region.

        A filter that does not scale takes the items that fit, and then raises TooLargeError.
        """
        return self._on_all("BF.MADD", items, _truths, options, [])

    @key_operation
    def contains(self, /, *items: bytes, **options: Unpack[Options]) -> Command[list[bool]]:
        """For each item, False if it was certainly not added."""
        return self._on_all("BF.MEXISTS", items, _truths, options, [])

    @key_operation
    def count(self, /, **options: Unpack[Options]) -> Command[int]:
        """The number of distinct items, estimated if regions have added concurrently."""
        return self._on("BF.CARD", (), int, options)


def _truths(reply: list[Any]) -> list[bool]:
    if isinstance(reply[-1], ErrorReply):
        taken = len(reply) - 1
        raise TooLargeError(f"the filter does not scale, and is full: it has taken only the first {taken} of the items")
    return [*map(bool, reply)]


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
