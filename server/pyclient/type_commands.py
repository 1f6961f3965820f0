"""The commands on lists, sorted sets, HyperLogLogs, Bloom filters, flags, and max, min and multi-value registers."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Literal, Unpack

from everwrite.client.commands import Arg, Command, Options, answered, bytes_only, make_command, nothing
from everwrite.client.replies import ErrorReply
from everwrite.errors import OverflowError, TooLargeError

Scored = tuple[bytes, float]
Condition = Literal["absent", "present", "greater", "less"]

_ADD_OPTIONS: Final[Mapping[Condition | None, tuple[str, ...]]] = {
    None: (),
    "absent": ("NX",),
    "present": ("XX",),
    "greater": ("GT",),
    "less": ("LT",),
}


def _on[T](key: bytes, name: str, args: Iterable[Arg], read: Callable[[Any], T], options: Options) -> Command[T]:
    bytes_only(key)
    return make_command((name, key, *args), read, options)


def _integer(value: int) -> int:
    number = operator.index(value)
    if not -(1 << 63) <= number < 1 << 63:
        raise OverflowError(f"{number} is not a signed 64-bit integer")
    return int(number)


def _score(value: float) -> float:
    if math.isnan(value):
        raise ValueError("a score is NaN")
    return float(value)


def _ends(start: int | None, stop: int | None) -> tuple[int, int]:
    """The slice `[start:stop]` as Redis's indexes, of which the second is included."""
    if stop == 0:
        return 1, 0
    return _integer(start or 0), -1 if stop is None else _integer(stop - 1)


def _required[T](read: Callable[[Any], T], missing: Callable[[], LookupError]) -> Callable[[Any], T]:
    """A reader that raises for a null or empty reply."""

    def checked(reply: Any) -> T:
        if reply is None or reply == []:
            raise missing()
        return read(reply)

    return checked


def _optional[T](read: Callable[[Any], T]) -> Callable[[Any], T | None]:
    return lambda reply: None if reply is None else read(reply)


# -- lists ----------------------------------------------------------------------------------------


def sequence_append(key: bytes, value: bytes, /, **options: Unpack[Options]) -> Command[int]:
    """Add an item at the end. Returns the new length."""
    return sequence_extend(key, [value], **options)


def sequence_appendleft(key: bytes, value: bytes, /, **options: Unpack[Options]) -> Command[int]:
    """Add an item at the front. Returns the new length."""
    bytes_only(value)
    return _on(key, "LPUSH", [value], int, options)


def sequence_extend(key: bytes, values: Iterable[bytes], /, **options: Unpack[Options]) -> Command[int]:
    """Add items at the end, as one update. Returns the new length."""
    items = list(values)
    bytes_only(*items)
    return _on(key, "RPUSH" if items else "LLEN", items, int, options)


def sequence_pop(key: bytes, /, **options: Unpack[Options]) -> Command[bytes]:
    """Remove and return the last item. Raises IndexError if the list is empty."""
    return _on(key, "RPOP", (), _required(bytes, lambda: IndexError("pop from an empty list")), options)


def sequence_popleft(key: bytes, /, **options: Unpack[Options]) -> Command[bytes]:
    """Remove and return the first item. Raises IndexError if the list is empty."""
    return _on(key, "LPOP", (), _required(bytes, lambda: IndexError("pop from an empty list")), options)


def sequence_at(key: bytes, index: int, /, **options: Unpack[Options]) -> Command[bytes]:
    """The item at an index; a negative one counts from the end. Raises IndexError."""
    return _on(key, "LINDEX", [_integer(index)], _required(bytes, lambda: IndexError(index)), options)


def sequence_put(key: bytes, index: int, value: bytes, /, **options: Unpack[Options]) -> Command[None]:
    """Replace the item at an index. Raises ServerError if there is none."""
    bytes_only(value)
    return _on(key, "LSET", [_integer(index), value], nothing, options)


def sequence_slice(
    key: bytes, /, start: int | None = None, stop: int | None = None, **options: Unpack[Options]
) -> Command[list[bytes]]:
    """The items `[start:stop]`, as of a Python list; by default all."""
    return _on(key, "LRANGE", _ends(start, stop), list, options)


def sequence_trim(
    key: bytes, /, start: int | None = None, stop: int | None = None, **options: Unpack[Options]
) -> Command[None]:
    """Keep only the items `[start:stop]`."""
    return _on(key, "LTRIM", _ends(start, stop), nothing, options)


def sequence_remove(key: bytes, value: bytes, /, **options: Unpack[Options]) -> Command[bool]:
    """Remove the first item that equals `value`. Returns whether there was one."""
    bytes_only(value)
    return _on(key, "LREM", [1, value], bool, options)


def sequence_size(key: bytes, /, **options: Unpack[Options]) -> Command[int]:
    """The number of items."""
    return _on(key, "LLEN", (), int, options)


# -- sorted sets ----------------------------------------------------------------------------------


def _pair(reply: list[Any]) -> Scored:
    return reply[0], reply[1]


def _pairs(reply: list[list[Any]]) -> list[Scored]:
    return [_pair(each) for each in reply]


def sorted_set_add(
    key: bytes, member: bytes, score: float, /, *, condition: Condition | None = None, **options: Unpack[Options]
) -> Command[bool]:
    """Set a member's score. Returns whether the member is new or its score changed.

    `condition`: only if the member is "absent" or "present", or if the score of an existing member becomes "greater"
    or "less". Raises ValueError for NaN.
    """
    bytes_only(member)
    if condition not in _ADD_OPTIONS:
        raise ValueError(f"condition={condition!r}: expected 'absent', 'present', 'greater' or 'less'")
    return _on(key, "ZADD", [*_ADD_OPTIONS[condition], "CH", _score(score), member], bool, options)


def sorted_set_update(key: bytes, scores: Mapping[bytes, float], /, **options: Unpack[Options]) -> Command[int]:
    """Set several scores as one update. Returns how many members are new. Raises ValueError for NaN."""
    bytes_only(key, *scores)
    pairs = [each for member, score in scores.items() for each in (_score(score), member)]
    return _on(key, "ZADD", pairs, int, options) if pairs else answered(0, options)


def sorted_set_increment(
    key: bytes, member: bytes, /, amount: float = 1.0, **options: Unpack[Options]
) -> Command[float]:
    """Add to a member's score (absent: 0). Returns the new score. Raises ValueError for NaN."""
    bytes_only(member)
    return _on(key, "ZINCRBY", [_score(amount), member], float, options)


def sorted_set_discard(key: bytes, /, *members: bytes, **options: Unpack[Options]) -> Command[int]:
    """Remove members as one update. Returns how many existed."""
    bytes_only(key, *members)
    return _on(key, "ZREM", members, int, options) if members else answered(0, options)


def sorted_set_score(key: bytes, member: bytes, /, **options: Unpack[Options]) -> Command[float | None]:
    """The score of a member, or None."""
    bytes_only(member)
    return _on(key, "ZSCORE", [member], _optional(float), options)


def sorted_set_contains(key: bytes, member: bytes, /, **options: Unpack[Options]) -> Command[bool]:
    """Whether the member exists."""
    bytes_only(member)
    return _on(key, "ZSCORE", [member], lambda reply: reply is not None, options)


def sorted_set_range(
    key: bytes,
    /,
    minimum: float = -math.inf,
    maximum: float = math.inf,
    *,
    reverse: bool = False,
    limit: int | None = None,
    **options: Unpack[Options],
) -> Command[list[Scored]]:
    """Up to `limit` members and their scores, from `minimum` to `maximum` (both included).

    Raises ValueError for a negative limit or NaN.
    """
    if limit is not None and limit < 0:
        raise ValueError(f"limit={limit!r}: expected 0 or more")
    low, high = _score(minimum), _score(maximum)
    bounds = (high, low, "REV") if reverse else (low, high)
    count = -1 if limit is None else _integer(limit)
    return _on(key, "ZRANGE", [*bounds, "BYSCORE", "LIMIT", 0, count, "WITHSCORES"], _pairs, options)


def sorted_set_first(key: bytes, /, limit: int = 1, **options: Unpack[Options]) -> Command[list[Scored]]:
    """Up to `limit` members with the lowest scores."""
    return sorted_set_range(key, limit=limit, **options)


def sorted_set_last(key: bytes, /, limit: int = 1, **options: Unpack[Options]) -> Command[list[Scored]]:
    """Up to `limit` members with the highest scores, the highest first."""
    return sorted_set_range(key, reverse=True, limit=limit, **options)


def sorted_set_count(
    key: bytes, /, minimum: float = -math.inf, maximum: float = math.inf, **options: Unpack[Options]
) -> Command[int]:
    """How many members have scores from `minimum` to `maximum` (both included)."""
    return _on(key, "ZCOUNT", [_score(minimum), _score(maximum)], int, options)


def sorted_set_rank(key: bytes, member: bytes, /, **options: Unpack[Options]) -> Command[int | None]:
    """How many members come before this one; None if it does not exist."""
    bytes_only(member)
    return _on(key, "ZRANK", [member], _optional(int), options)


def sorted_set_reverse_rank(key: bytes, member: bytes, /, **options: Unpack[Options]) -> Command[int | None]:
    """How many members come after this one; None if it does not exist."""
    bytes_only(member)
    return _on(key, "ZREVRANK", [member], _optional(int), options)


def sorted_set_at(key: bytes, rank: int, /, **options: Unpack[Options]) -> Command[Scored]:
    """The member with this rank and its score; a negative rank counts from the end. Raises IndexError."""
    read = _required(lambda reply: _pair(reply[0]), lambda: IndexError(rank))
    return _on(key, "ZRANGE", [_integer(rank), _integer(rank), "WITHSCORES"], read, options)


def sorted_set_ranks(
    key: bytes, /, start: int | None = None, stop: int | None = None, **options: Unpack[Options]
) -> Command[list[Scored]]:
    """The members with the ranks `[start:stop]` and their scores."""
    return _on(key, "ZRANGE", [*_ends(start, stop), "WITHSCORES"], _pairs, options)


def sorted_set_discard_ranks(
    key: bytes, /, start: int | None = None, stop: int | None = None, **options: Unpack[Options]
) -> Command[int]:
    """Remove the members with the ranks `[start:stop]` as one update. Returns how many."""
    return _on(key, "ZREMRANGEBYRANK", _ends(start, stop), int, options)


def sorted_set_pop_first(key: bytes, /, **options: Unpack[Options]) -> Command[Scored]:
    """Remove and return the member with the lowest score. Raises KeyError if the set is empty."""
    return _on(key, "ZPOPMIN", (), _required(_pair, lambda: KeyError("pop from an empty sorted set")), options)


def sorted_set_pop_last(key: bytes, /, **options: Unpack[Options]) -> Command[Scored]:
    """Remove and return the member with the highest score. Raises KeyError if the set is empty."""
    return _on(key, "ZPOPMAX", (), _required(_pair, lambda: KeyError("pop from an empty sorted set")), options)


def sorted_set_size(key: bytes, /, **options: Unpack[Options]) -> Command[int]:
    """The number of members."""
    return _on(key, "ZCARD", (), int, options)


# -- HyperLogLogs ---------------------------------------------------------------------------------


def hyperloglog_add(key: bytes, /, *items: bytes, **options: Unpack[Options]) -> Command[bool]:
    """Add items as one update. Returns False if the sketch did not change."""
    bytes_only(key, *items)
    return _on(key, "PFADD", items, bool, options) if items else answered(False, options)


def hyperloglog_merge(key: bytes, /, *others: bytes, **options: Unpack[Options]) -> Command[None]:
    """Add the items of the HyperLogLogs at the keys `others`."""
    bytes_only(key, *others)
    return _on(key, "PFMERGE", others, nothing, options) if others else answered(None, options)


def hyperloglog_count(key: bytes, /, *others: bytes, **options: Unpack[Options]) -> Command[int]:
    """The estimated number of distinct items in this HyperLogLog and those at the keys `others`."""
    bytes_only(*others)
    return _on(key, "PFCOUNT", others, int, options)


# -- Bloom filters --------------------------------------------------------------------------------


def bloom_reserve(
    key: bytes, /, error_rate: float, capacity: int, *, scaling: bool = True, **options: Unpack[Options]
) -> Command[None]:
    """Create an empty filter for `capacity` items. Raises ServerError if the key has one."""
    args: list[Arg] = [float(error_rate), operator.index(capacity)]
    return _on(key, "BF.RESERVE", args if scaling else [*args, "NONSCALING"], nothing, options)


def bloom_add(key: bytes, /, *items: bytes, **options: Unpack[Options]) -> Command[list[bool]]:
    """Add items atomically, and return for each whether it was new in this region.

    A filter that does not scale takes the items that fit, and then raises TooLargeError.
    """
    bytes_only(key, *items)
    return _on(key, "BF.MADD", items, _truths, options) if items else answered([], options)


def bloom_contains(key: bytes, /, *items: bytes, **options: Unpack[Options]) -> Command[list[bool]]:
    """For each item, False if it was certainly not added."""
    bytes_only(key, *items)
    return _on(key, "BF.MEXISTS", items, _truths, options) if items else answered([], options)


def bloom_count(key: bytes, /, **options: Unpack[Options]) -> Command[int]:
    """The number of distinct items, estimated if regions have added concurrently."""
    return _on(key, "BF.CARD", (), int, options)


def _truths(reply: list[Any]) -> list[bool]:
    if isinstance(reply[-1], ErrorReply):
        taken = len(reply) - 1
        raise TooLargeError(f"the filter does not scale, and is full: it has taken only the first {taken} of the items")
    return [*map(bool, reply)]


# -- flags and registers --------------------------------------------------------------------------


def flag_enable(key: bytes, /, **options: Unpack[Options]) -> Command[None]:
    """Enable the flag."""
    return _on(key, "EW.SETFLAG", [1], nothing, options)


def flag_disable(key: bytes, /, **options: Unpack[Options]) -> Command[None]:
    """Disable the flag. A concurrent `enable` wins."""
    return _on(key, "EW.SETFLAG", [0], nothing, options)


def flag_enabled(key: bytes, /, **options: Unpack[Options]) -> Command[bool]:
    """Whether the flag is enabled. A missing key is disabled."""
    return _on(key, "EW.GETFLAG", (), bool, options)


def max_update(key: bytes, value: int, /, **options: Unpack[Options]) -> Command[int]:
    """Write `value` if it is greater. Returns the resulting value. Raises OverflowError beyond 64 bits."""
    return _on(key, "EW.SETMAX", [_integer(value)], int, options)


def max_value(key: bytes, /, **options: Unpack[Options]) -> Command[int | None]:
    """The greatest value written; None if the key does not exist."""
    return _on(key, "EW.GETMAX", (), _optional(int), options)


def min_update(key: bytes, value: int, /, **options: Unpack[Options]) -> Command[int]:
    """Write `value` if it is less. Returns the resulting value. Raises OverflowError beyond 64 bits."""
    return _on(key, "EW.SETMIN", [_integer(value)], int, options)


def min_value(key: bytes, /, **options: Unpack[Options]) -> Command[int | None]:
    """The least value written; None if the key does not exist."""
    return _on(key, "EW.GETMIN", (), _optional(int), options)


def multi_set(key: bytes, value: bytes, /, **options: Unpack[Options]) -> Command[None]:
    """Replace all values that the node has seen."""
    bytes_only(value)
    return _on(key, "EW.SETMULTI", [value], nothing, options)


def multi_values(key: bytes, /, **options: Unpack[Options]) -> Command[tuple[bytes, ...]]:
    """The values that no write has replaced, oldest first; several after concurrent writes."""
    return _on(key, "EW.GETMULTI", (), tuple, options)
