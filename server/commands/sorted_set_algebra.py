"""Unions, intersections and differences of sorted sets, in Python."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final

from everwrite.bindings import access, ordered_access
from everwrite.server.commands.replacing import Replacing
from everwrite.server.redis.arguments import SYNTAX, WRONG_TYPE, CommandError, double, integer, word

if TYPE_CHECKING:
    from everwrite.replica.store import Store
    from everwrite.server.commands.store_calls import StoreCall

__all__ = ["members_between", "store_members", "zdiff", "zinter", "zintercard", "zunion"]

Scored = tuple[bytes, float]

PAGE: Final = 1024


def members_between(store: Store, key: bytes, first: float = -math.inf, last: float = math.inf) -> Iterator[Scored]:
    """The members of a stored key with scores from `first` to `last`, in order, read page by page."""
    after = None
    while True:
        page = ordered_access.sorted_set_range(store, key, first, last, False, after, PAGE)
        yield from page
        if len(page) < PAGE:
            return
        after, first = page[-1]


def store_members(call: StoreCall, key: bytes, scores: Mapping[bytes, float]) -> int:
    """Replace the client's `key`, whatever it holds, with a sorted set. Returns its size."""
    with Replacing(call, key):
        if scores:
            call.run("zadd", key, *(each for member, score in scores.items() for each in (score, member)))
    return len(scores)


class _Source:
    """An input key: a sorted set, or a set whose members all score 1."""

    def __init__(self, store: Store, key: bytes) -> None:
        kind = access.kind(store, key)
        if kind not in ("none", "set", "sorted set"):
            raise CommandError(WRONG_TYPE)
        self._store = store
        self._key = key
        self._is_set = kind == "set"
        self.size = 0 if kind == "none" else access.cardinality(store, key, "set" if self._is_set else "sorted set")
        self.weight = 1.0

    def __iter__(self) -> Iterator[Scored]:
        if not self._is_set:
            yield from members_between(self._store, self._key)
            return
        start = b""
        while page := access.elements(self._store, self._key, "set", start, PAGE):
            yield from ((member, 1.0) for member, _ in page)
            start = page[-1][0] + b"\0"

    def score(self, member: bytes) -> float | None:
        if self._is_set:
            return 1.0 if access.set_contains(self._store, self._key, member) else None
        return ordered_access.sorted_set_score(self._store, self._key, member)


def _number(score: float) -> float:
    """Redis stores 0 for the NaN that infinities can produce."""
    return 0.0 if math.isnan(score) else score


AGGREGATES: Final[Mapping[str, Callable[[float, float], float]]] = {
    "sum": lambda total, score: _number(total + score),
    "min": min,
    "max": max,
}


@dataclass(slots=True)
class _Request:
    """The arguments of a union, an intersection or a difference."""

    target: bytes | None
    sources: list[_Source] = field(default_factory=list)
    aggregate: Callable[[float, float], float] = AGGREGATES["sum"]
    with_scores: bool = False
    limit: int = 0

    def smallest_first(self) -> list[_Source]:
        # Redis aggregates in this order too, which decides how sums are rounded.
        return sorted(self.sources, key=lambda source: source.size)

    def reply(self, call: StoreCall, scores: Mapping[bytes, float]) -> object:
        if self.target is not None:
            return store_members(call, self.target, scores)
        ordered = sorted((score + 0.0, member) for member, score in scores.items())
        if not self.with_scores:
            return [member for _, member in ordered]
        pairs = [(member, score) for score, member in ordered]
        return pairs if call.protocol == 3 else [each for pair in pairs for each in pair]


def _parse(call: StoreCall, *options: str) -> _Request:
    """Parse `[target] numkeys key... option...`. The STORE forms have a target, and no WITHSCORES."""
    args, name = call.args, word(call.args[0])
    request = _Request(args[1] if name.endswith("store") else None)
    at = 2 if request.target is None else 3
    count = integer(args[at - 1])
    if count < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{name}' command")
    if at + count > len(args):
        raise CommandError(SYNTAX)
    request.sources = [_Source(call.store, call.stored(key)) for key in args[at : at + count]]
    at += count
    while at < len(args):
        option = word(args[at])
        values = args[at + 1 : at + 1 + {"weights": count, "withscores": 0}.get(option, 1)]
        at += 1 + len(values)
        if option not in options:
            raise CommandError(SYNTAX)
        if option == "withscores" and request.target is None:
            request.with_scores = True
        elif option == "weights" and len(values) == count:
            for source, weight in zip(request.sources, values, strict=True):
                source.weight = double(weight, "ERR weight value is not a float")
        elif option == "aggregate" and values and word(values[0]) in AGGREGATES:
            request.aggregate = AGGREGATES[word(values[0])]
        elif option == "limit" and values:
            negative = "ERR LIMIT can't be negative"
            request.limit = integer(values[0], negative)
            if request.limit < 0:
                raise CommandError(negative)
        else:
            raise CommandError(SYNTAX)
    return request


def _intersection(request: _Request) -> Iterator[Scored]:
    smallest, *others = request.smallest_first()
    for member, first in smallest:
        total = _number(first * smallest.weight)
        for source in others:
            if (score := source.score(member)) is None:
                break
            total = request.aggregate(total, score * source.weight)
        else:
            yield member, total


def zinter(call: StoreCall) -> object:
    """ZINTER and ZINTERSTORE."""
    request = _parse(call, "weights", "aggregate", "withscores")
    return request.reply(call, dict(_intersection(request)))


def zintercard(call: StoreCall) -> object:
    """ZINTERCARD."""
    request = _parse(call, "limit")
    return sum(1 for _ in islice(_intersection(request), request.limit or None))


def zunion(call: StoreCall) -> object:
    """ZUNION and ZUNIONSTORE."""
    request = _parse(call, "weights", "aggregate", "withscores")
    scores: dict[bytes, float] = {}
    for source in request.smallest_first():
        for member, score in source:
            weighted = _number(score * source.weight)
            scores[member] = request.aggregate(scores[member], weighted) if member in scores else weighted
    return request.reply(call, scores)


def zdiff(call: StoreCall) -> object:
    """ZDIFF and ZDIFFSTORE."""
    request = _parse(call, "withscores")
    scores = dict(request.sources[0])
    for source in request.sources[1:]:
        if source.size < len(scores):
            for member, _ in source:
                scores.pop(member, None)
        else:
            scores = {member: score for member, score in scores.items() if source.score(member) is None}
    return request.reply(call, scores)
