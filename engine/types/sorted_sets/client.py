"""The client's view of a sorted set."""

import math
from collections.abc import Mapping
from typing import Any, Final, Literal, Unpack

from everwrite.client.commands import Command, Options, checked_bytes
from everwrite.client.modes import Mode, key_operation
from everwrite.client.views import View, optional, redis_range, required
from everwrite.util.integers import int64

Scored = tuple[bytes, float]
Condition = Literal["absent", "present", "greater", "less"]

_ADD_OPTIONS: Final[Mapping[Condition | None, tuple[str, ...]]] = {
    None: (),
    "absent": ("NX",),
    "present": ("XX",),
    "greater": ("GT",),
    "less": ("LT",),
}


def _score(value: float) -> float:
    if math.isnan(value):
        raise ValueError("a score is NaN")
    return float(value)


def _pair(reply: list[Any]) -> Scored:
    return reply[0], reply[1]


def _pairs(reply: list[list[Any]]) -> list[Scored]:
    return [_pair(each) for each in reply]


class SortedSet(View[Mode]):
    """Members ordered by score. The last score that was set wins, and concurrent increments add to it."""

    @key_operation
    def add(
        self, member: bytes, score: float, /, *, condition: Condition | None = None, **options: Unpack[Options]
    ) -> Command[bool]:
        """Set a member's score. Returns whether the member is new or its score changed.

        `condition`: only if the member is "absent" or "present", or if the score of an existing member becomes
        "greater" or "less". Raises ValueError for NaN.
        """
        if condition not in _ADD_OPTIONS:
            raise ValueError(f"condition={condition!r}: expected 'absent', 'present', 'greater' or 'less'")
        return self._on("ZADD", [*_ADD_OPTIONS[condition], "CH", _score(score), checked_bytes(member)], bool, options)

    @key_operation
    def update(self, scores: Mapping[bytes, float], /, **options: Unpack[Options]) -> Command[int]:
        """Set several scores as one update. Returns how many members are new. Raises ValueError for NaN."""
        pairs = [each for member, score in scores.items() for each in (_score(score), checked_bytes(member))]
        return self._on("ZADD", pairs, int, options) if pairs else self._idle(0, options)

    @key_operation
    def increment(self, member: bytes, /, amount: float = 1.0, **options: Unpack[Options]) -> Command[float]:
        """Add to a member's score (absent: 0). Returns the new score. Raises ValueError for NaN."""
        return self._on("ZINCRBY", [_score(amount), checked_bytes(member)], float, options)

    @key_operation
    def discard(self, /, *members: bytes, **options: Unpack[Options]) -> Command[int]:
        """Remove members as one update. Returns how many existed."""
        return self._on_all("ZREM", members, int, options, 0)

    @key_operation
    def score(self, member: bytes, /, **options: Unpack[Options]) -> Command[float | None]:
        """The score of a member, or None."""
        return self._on("ZSCORE", [checked_bytes(member)], optional(float), options)

    @key_operation
    def contains(self, member: bytes, /, **options: Unpack[Options]) -> Command[bool]:
        """Whether the member exists."""
        return self._on("ZSCORE", [checked_bytes(member)], lambda reply: reply is not None, options)

    @key_operation
    def range(
        self,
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
        return self._range(minimum, maximum, reverse, limit, options)

    def _range(
        self, minimum: float, maximum: float, reverse: bool, limit: int | None, options: Options
    ) -> Command[list[Scored]]:
        if limit is not None and limit < 0:
            raise ValueError(f"limit={limit!r}: expected 0 or more")
        low, high = _score(minimum), _score(maximum)
        bounds = (high, low, "REV") if reverse else (low, high)
        count = -1 if limit is None else int64(limit)
        return self._on("ZRANGE", [*bounds, "BYSCORE", "LIMIT", 0, count, "WITHSCORES"], _pairs, options)

    @key_operation
    def first(self, /, limit: int = 1, **options: Unpack[Options]) -> Command[list[Scored]]:
        """Up to `limit` members with the lowest scores."""
        return self._range(-math.inf, math.inf, False, limit, options)

    @key_operation
    def last(self, /, limit: int = 1, **options: Unpack[Options]) -> Command[list[Scored]]:
        """Up to `limit` members with the highest scores, the highest first."""
        return self._range(-math.inf, math.inf, True, limit, options)

    @key_operation
    def count(
        self, /, minimum: float = -math.inf, maximum: float = math.inf, **options: Unpack[Options]
    ) -> Command[int]:
        """How many members have scores from `minimum` to `maximum` (both included)."""
        return self._on("ZCOUNT", [_score(minimum), _score(maximum)], int, options)

    @key_operation
    def rank(self, member: bytes, /, **options: Unpack[Options]) -> Command[int | None]:
        """How many members come before this one; None if it does not exist."""
        return self._on("ZRANK", [checked_bytes(member)], optional(int), options)

    @key_operation
    def reverse_rank(self, member: bytes, /, **options: Unpack[Options]) -> Command[int | None]:
        """How many members come after this one; None if it does not exist."""
        return self._on("ZREVRANK", [checked_bytes(member)], optional(int), options)

    @key_operation
    def at(self, rank: int, /, **options: Unpack[Options]) -> Command[Scored]:
        """The member with this rank and its score; a negative rank counts from the end. Raises IndexError."""
        read = required(lambda reply: _pair(reply[0]), lambda: IndexError(rank))
        return self._on("ZRANGE", [int64(rank), int64(rank), "WITHSCORES"], read, options)

    @key_operation
    def ranks(
        self, /, start: int | None = None, stop: int | None = None, **options: Unpack[Options]
    ) -> Command[list[Scored]]:
        """The members with the ranks `[start:stop]` and their scores."""
        return self._on("ZRANGE", [*redis_range(start, stop), "WITHSCORES"], _pairs, options)

    @key_operation
    def discard_ranks(
        self, /, start: int | None = None, stop: int | None = None, **options: Unpack[Options]
    ) -> Command[int]:
        """Remove the members with the ranks `[start:stop]` as one update. Returns how many."""
        return self._on("ZREMRANGEBYRANK", redis_range(start, stop), int, options)

    @key_operation
    def pop_first(self, /, **options: Unpack[Options]) -> Command[Scored]:
        """Remove and return the member with the lowest score. Raises KeyError if the set is empty."""
        return self._on("ZPOPMIN", (), required(_pair, lambda: KeyError("pop from an empty sorted set")), options)

    @key_operation
    def pop_last(self, /, **options: Unpack[Options]) -> Command[Scored]:
        """Remove and return the member with the highest score. Raises KeyError if the set is empty."""
        return self._on("ZPOPMAX", (), required(_pair, lambda: KeyError("pop from an empty sorted set")), options)

    @key_operation
    def size(self, /, **options: Unpack[Options]) -> Command[int]:
        """The number of members."""
        return self._on("ZCARD", (), int, options)
