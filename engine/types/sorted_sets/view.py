"""The operations of a sorted set."""

import operator
from collections.abc import Iterator
from math import inf
from typing import NoReturn, SupportsIndex

from everwrite.api.declarations import accessor, embedded_read, embedded_write, read, write
from everwrite.api.views import PAGE, View, counted_from
from everwrite.bindings import access
from everwrite.bindings.access import as_bytes
from everwrite.errors import shown_key
from everwrite.types.coding import redis_range, required
from everwrite.types.sorted_sets import sorted_set_access
from everwrite.types.sorted_sets.coding import Condition, Score, Scores, by_score, pairs


@accessor("sorted_set", "The sorted set at `key`; it exists while it has members.")
class SortedSet(View):
    """Members with scores, in the order of the scores; members with the same score in byte order.

    A score is a float. Of scores set concurrently the newest shows; concurrent increments add up on top of it,
    each exactly once. A write that a remove hadn't seen survives it. Every operation takes time in proportion to
    the logarithm of the number of members, and to what it returns. The first one that asks for a rank or a count among
    256 members or more makes an index: that one walks along all members.

    >>> import tempfile, everwrite
    >>> db = everwrite.open(tempfile.mkdtemp(), "os")
    >>> board = db.sorted_set(b"board")
    >>> board.update({b"ann": 30, b"bob": 12.5, b"cyd": 40})
    >>> board.increment(b"bob", 20)
    32.5
    >>> list(board)
    [b'ann', b'bob', b'cyd']
    >>> board.range(minimum=31, reverse=True)
    [(b'cyd', 40.0), (b'bob', 32.5)]
    >>> board.rank(b"cyd"), board.at(-1), board.count(minimum=31)
    (2, (b'cyd', 40.0), 2)
    >>> board.pop_first()
    (b'ann', 30.0)
    >>> board[b"bob"], len(board), b"ann" in board
    (32.5, 2, False)
    >>> db.close()
    """

    @write("ZADD *condition CH score member", "conditional")
    def add(self, member: bytes, score: Score, *, condition: Condition = None) -> bool:
        """Set a member's score; returns whether the member is new or its score another than before.

        `condition`: only when the member is "absent" or "present", or, of a member that is there, only when its
        score becomes "greater" or "less". Raises ValueError when the score is NaN, WrongTypeError when the key holds
        another type, TooLargeError when the member has over 65,536 bytes.
        """
        return (
            sorted_set_access.sorted_set_add(self._store, self.key, {as_bytes(member): float(score)}, condition)[1] > 0
        )

    @write("ZADD *scores", "conditional", returns=int, empty=0)
    def update(self, scores: Scores) -> None:
        """Set several scores as one update. Raises as `add`. The client returns how many members are new."""
        sorted_set_access.sorted_set_add(self._store, self.key, {as_bytes(m): float(s) for m, s in scores.items()})

    @write("ZINCRBY amount member")
    def increment(self, member: bytes, amount: Score = 1.0) -> float:
        """Add to a member's score (absent: 0); returns the new score.

        Raises ValueError when the amount is infinite or NaN, OverflowError when the sum would be; and as `add`.
        """
        return sorted_set_access.sorted_set_increment(self._store, self.key, as_bytes(member), float(amount))

    @write("ZREM *members", "repeatable", empty=0)
    def discard(self, *members: bytes) -> int:
        """Remove members if they are there, together as one update; returns how many were."""
        return access.remove_elements(self._store, self.key, "sorted set", [as_bytes(member) for member in members])

    @embedded_write
    def remove(self, member: bytes) -> None:
        """Remove a member; raises KeyError when it isn't there."""
        if not self.discard(member):
            raise KeyError(member)

    @read("ZSCORE member")
    def score(self, member: bytes) -> float | None:
        """The score of a member; None when it isn't there."""
        return sorted_set_access.sorted_set_score(self._store, self.key, as_bytes(member))

    def __getitem__(self, member: bytes) -> float:
        score = self.score(member)
        if score is None:
            raise KeyError(member)
        return score

    @embedded_write
    def __setitem__(self, member: bytes, score: float) -> None:
        self.add(member, score)

    @embedded_write
    def __delitem__(self, member: bytes) -> None:
        self.remove(member)

    @read("ZSCORE member", name="contains", reply=lambda reply: reply is not None)
    def __contains__(self, member: bytes) -> bool:
        """Whether the member exists."""
        return self.score(as_bytes(member)) is not None

    @read("ZCARD", name="size")
    def __len__(self) -> int:
        """The number of members."""
        return access.cardinality(self._store, self.key, "sorted set")

    def __iter__(self) -> Iterator[bytes]:
        """The members by rising score. Writing meanwhile is allowed."""
        return (member for member, _ in self.items())

    def __reversed__(self) -> Iterator[bytes]:
        return (member for member, _ in self.items(reverse=True))

    @embedded_read
    def items(
        self, minimum: float = -inf, maximum: float = inf, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, float]]:
        """Members with their scores, from `minimum` to `maximum` (both included), by rising or falling score.

        Sees the store as it is when each page is read: a member whose score changes meanwhile may come twice
        or not at all.
        """
        first, last = (maximum, minimum) if reverse else (minimum, maximum)
        if first != first or last != last:
            raise ValueError("a bound of scores is NaN")
        after: bytes | None = None
        while page := sorted_set_access.sorted_set_range(self._store, self.key, first, last, reverse, after, PAGE):
            yield from page
            if len(page) < PAGE:
                return
            after, first = page[-1]

    @read(
        "ZRANGE ...",
        args=lambda minimum, maximum, reverse, limit: by_score(minimum, maximum, reverse, limit),
        reply=pairs,
    )
    def range(
        self,
        minimum: float = -inf,
        maximum: float = inf,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> list[tuple[bytes, float]]:
        """Up to `limit` members with their scores, from `minimum` to `maximum` (both included), as one moment had them.

        For an excluded bound use `math.nextafter`. Raises ValueError for a negative limit or a NaN.
        """
        first, last = (maximum, minimum) if reverse else (minimum, maximum)
        if first != first or last != last:
            raise ValueError("a bound of scores is NaN")
        count = (1 << 62) if limit is None else _count(limit)
        return sorted_set_access.sorted_set_range(self._store, self.key, first, last, reverse, None, count)

    @read("ZRANGE ...", args=lambda limit: by_score(-inf, inf, False, limit), reply=pairs)
    def first(self, limit: int = 1) -> list[tuple[bytes, float]]:
        """Up to `limit` members with the smallest scores."""
        return self.range(limit=limit)

    @read("ZRANGE ...", args=lambda limit: by_score(-inf, inf, True, limit), reply=pairs)
    def last(self, limit: int = 1) -> list[tuple[bytes, float]]:
        """Up to `limit` members with the greatest scores, the greatest first."""
        return self.range(limit=limit, reverse=True)

    # ---- by rank: how many members come before one ----

    @read("ZRANK member")
    def rank(self, member: bytes) -> int | None:
        """How many members come before this one; None when it isn't there. O(log n)."""
        return sorted_set_access.sorted_set_rank(self._store, self.key, as_bytes(member))

    @read("ZREVRANK member")
    def reverse_rank(self, member: bytes) -> int | None:
        """How many members come behind this one; None when it isn't there. O(log n)."""
        return sorted_set_access.sorted_set_rank(self._store, self.key, as_bytes(member), True)

    @read("ZRANGE rank rank WITHSCORES", reply=lambda reply, rank: pairs(required(reply, IndexError, rank))[0])
    def at(self, rank: int) -> tuple[bytes, float]:
        """The member with this rank and its score; negative ranks count from the end, the last is -1. O(log n).

        Raises IndexError when there is none.
        """
        return sorted_set_access.sorted_set_at(self._store, self.key, *counted_from(rank), False) or self._no_rank(rank)

    @read("ZRANGE ... WITHSCORES", args=lambda start, stop: redis_range(start, stop), reply=pairs, without="step")
    def ranks(
        self, start: int | None = None, stop: int | None = None, step: int | None = None
    ) -> list[tuple[bytes, float]]:
        """The members with the ranks `[start:stop:step]` of a list and their scores, as one moment had them.

        O(log n) and what it returns; with a step, up to 64 times that. The client has no `step`.
        """
        return sorted_set_access.sorted_set_slice(self._store, self.key, slice(start, stop, step))

    @read("ZCOUNT minimum maximum")
    def count(self, minimum: Score = -inf, maximum: Score = inf) -> int:
        """How many members have scores from `minimum` to `maximum` (both included). O(log n), however many they are.

        Raises ValueError for a NaN.
        """
        if minimum != minimum or maximum != maximum:
            raise ValueError("a bound of scores is NaN")
        return sorted_set_access.sorted_set_count(self._store, self.key, minimum, maximum)

    @embedded_write
    def pop_at(self, rank: int) -> tuple[bytes, float]:
        """Remove and return the member with this rank, counted as in `at`, and its score. O(log n).

        Raises IndexError when there is none.
        """
        return sorted_set_access.sorted_set_at(self._store, self.key, *counted_from(rank), True) or self._no_rank(rank)

    @write("ZREMRANGEBYRANK ...", args=lambda start, stop: redis_range(start, stop))
    def discard_ranks(self, start: int | None = None, stop: int | None = None) -> int:
        """Remove the members with the ranks `[start:stop]` of a list, together as one update; returns how many.

        O(log n) for each of them.
        """
        return len(sorted_set_access.sorted_set_slice(self._store, self.key, slice(start, stop), True))

    @write("ZPOPMIN", reply=lambda reply: tuple(required(reply, KeyError, "pop from an empty sorted set")))
    def pop_first(self) -> tuple[bytes, float]:
        """Remove and return the member with the smallest score; raises KeyError when there is none."""
        return self._pop(False)

    @write("ZPOPMAX", reply=lambda reply: tuple(required(reply, KeyError, "pop from an empty sorted set")))
    def pop_last(self) -> tuple[bytes, float]:
        """Remove and return the member with the greatest score; raises KeyError when there is none."""
        return self._pop(True)

    def _no_rank(self, rank: int) -> NoReturn:
        raise IndexError(f"sorted set {shown_key(self.key)} has no member with the rank {rank}")

    def _pop(self, from_end: bool) -> tuple[bytes, float]:
        found = sorted_set_access.sorted_set_at(self._store, self.key, 0, from_end, True)
        if not found:
            raise KeyError(f"sorted set {shown_key(self.key)} is empty")
        return found


def _count(limit: SupportsIndex) -> int:
    limit = operator.index(limit)
    if limit < 0:
        raise ValueError(f"the limit is {limit}; it must not be negative")
    return min(limit, 1 << 62)
