"""The embedded view of a sorted set."""

import operator
from collections.abc import Iterator, Mapping
from typing import ClassVar, Literal, NoReturn, SupportsIndex

from everwrite.api.views import PAGE, View, counted_from
from everwrite.bindings import access
from everwrite.bindings.access import as_bytes
from everwrite.errors import shown_key
from everwrite.types.sorted_sets import sorted_set_access

_INFINITY = float("inf")

Condition = Literal["absent", "present", "greater", "less"]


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

    WRITES: ClassVar[tuple[str, ...]] = (
        "add", "update", "increment", "discard", "remove", "pop_first", "pop_last", "pop_at", "discard_ranks", "clear",
        "__setitem__", "__delitem__",
    )  # fmt: skip

    def add(self, member: bytes, score: float, *, condition: Condition | None = None) -> bool:
        """Set a member's score; returns whether the member is new or its score another than before.

        `condition`: only when the member is "absent" or "present", or, of a member that is there, only when its
        score becomes "greater" or "less". Raises ValueError when the score is NaN, WrongTypeError when the key holds
        another type, TooLargeError when the member has over 65,536 bytes.
        """
        return (
            sorted_set_access.sorted_set_add(self._store, self.key, {as_bytes(member): float(score)}, condition)[1] > 0
        )

    def update(self, scores: Mapping[bytes, float]) -> None:
        """Set several scores together, as one update. Raises as `add`."""
        sorted_set_access.sorted_set_add(self._store, self.key, {as_bytes(m): float(s) for m, s in scores.items()})

    def increment(self, member: bytes, amount: float = 1.0) -> float:
        """Add to a member's score (absent: 0); returns the new score.

        Raises ValueError when the amount is infinite or NaN, OverflowError when the sum would be; and as `add`.
        """
        return sorted_set_access.sorted_set_increment(self._store, self.key, as_bytes(member), float(amount))

    def discard(self, *members: bytes) -> int:
        """Remove members if they are there, together as one update; returns how many were."""
        return access.remove_elements(self._store, self.key, "sorted set", [as_bytes(member) for member in members])

    def remove(self, member: bytes) -> None:
        """Remove a member; raises KeyError when it isn't there."""
        if not self.discard(member):
            raise KeyError(member)

    def score(self, member: bytes) -> float | None:
        """The score of a member; None when it isn't there."""
        return sorted_set_access.sorted_set_score(self._store, self.key, as_bytes(member))

    def __getitem__(self, member: bytes) -> float:
        score = self.score(member)
        if score is None:
            raise KeyError(member)
        return score

    def __setitem__(self, member: bytes, score: float) -> None:
        self.add(member, score)

    def __delitem__(self, member: bytes) -> None:
        self.remove(member)

    def __contains__(self, member: object) -> bool:
        return self.score(as_bytes(member)) is not None

    def __len__(self) -> int:
        return access.cardinality(self._store, self.key, "sorted set")

    def __iter__(self) -> Iterator[bytes]:
        """The members by rising score. Writing meanwhile is allowed."""
        return (member for member, _ in self.items())

    def __reversed__(self) -> Iterator[bytes]:
        return (member for member, _ in self.items(reverse=True))

    def items(
        self, minimum: float = -_INFINITY, maximum: float = _INFINITY, *, reverse: bool = False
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

    def range(
        self,
        minimum: float = -_INFINITY,
        maximum: float = _INFINITY,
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

    def first(self, limit: int = 1) -> list[tuple[bytes, float]]:
        """Up to `limit` members with the smallest scores."""
        return self.range(limit=limit)

    def last(self, limit: int = 1) -> list[tuple[bytes, float]]:
        """Up to `limit` members with the greatest scores, the greatest first."""
        return self.range(limit=limit, reverse=True)

    # ---- by rank: how many members come before one ----

    def rank(self, member: bytes) -> int | None:
        """How many members come before this one; None when it isn't there. O(log n)."""
        return sorted_set_access.sorted_set_rank(self._store, self.key, as_bytes(member))

    def reverse_rank(self, member: bytes) -> int | None:
        """How many members come behind this one; None when it isn't there. O(log n)."""
        return sorted_set_access.sorted_set_rank(self._store, self.key, as_bytes(member), True)

    def at(self, rank: int) -> tuple[bytes, float]:
        """The member with this rank and its score; negative ranks count from the end, the last is -1. O(log n).

        Raises IndexError when there is none.
        """
        return sorted_set_access.sorted_set_at(self._store, self.key, *counted_from(rank), False) or self._no_rank(rank)

    def ranks(
        self, start: int | None = None, stop: int | None = None, step: int | None = None
    ) -> list[tuple[bytes, float]]:
        """The members with the ranks `[start:stop:step]` of a list and their scores, as one moment had them.

        O(log n) and what it returns; with a step, up to 64 times that.
        """
        return sorted_set_access.sorted_set_slice(self._store, self.key, slice(start, stop, step))

    def count(self, minimum: float = -_INFINITY, maximum: float = _INFINITY) -> int:
        """How many members have scores from `minimum` to `maximum` (both included). O(log n), however many they are.

        Raises ValueError for a NaN.
        """
        if minimum != minimum or maximum != maximum:
            raise ValueError("a bound of scores is NaN")
        return sorted_set_access.sorted_set_count(self._store, self.key, minimum, maximum)

    def pop_at(self, rank: int) -> tuple[bytes, float]:
        """Remove and return the member with this rank, counted as in `at`, and its score. O(log n).

        Raises IndexError when there is none.
        """
        return sorted_set_access.sorted_set_at(self._store, self.key, *counted_from(rank), True) or self._no_rank(rank)

    def discard_ranks(self, start: int | None = None, stop: int | None = None) -> int:
        """Remove the members with the ranks `[start:stop]` of a list, together as one update; returns how many.

        O(log n) for each of them.
        """
        return len(sorted_set_access.sorted_set_slice(self._store, self.key, slice(start, stop), True))

    def pop_first(self) -> tuple[bytes, float]:
        """Remove and return the member with the smallest score; raises KeyError when there is none."""
        return self._pop(False)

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
