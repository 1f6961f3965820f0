"""The HTTP routes of sorted sets."""

import math
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated, Final, Self

from everwrite.client.commands import word
from everwrite.server.services.web.data import shapes
from everwrite.server.services.web.data.operations import Call, Steps
from everwrite.server.services.web.data.shapes import SOME, Added, Body, Page, Score
from everwrite.server.services.web.data.type_routes import TypeRoutes
from everwrite.server.services.web.specs import Binary, Parameter, binary, raw, switch
from everwrite.types.sorted_sets.coding import by_score
from everwrite.types.sorted_sets.generated_client import SortedSet

OPERATIONS: Final = TypeRoutes()


class ScoredMember(Body):
    """A member of a sorted set."""

    member: Binary
    score: Score

    @classmethod
    def of(cls, call: Call, score: float) -> Self:
        """The member in the call's path."""
        return cls(binary(call.name), shapes.score_of(score))


class ScoredMembers(Body):
    """Members to add, or to give a new score."""

    members: Annotated[list[ScoredMember], SOME]

    def arguments(self) -> Iterable[object]:
        return [{raw(each.member): float(each.score) for each in self.members}]


def _bound(name: str, description: str) -> Parameter:
    def parse(text: str) -> float:
        with suppress(ValueError):
            if not math.isnan(number := float(text)):
                return number
        raise ValueError(f"must be a number, not {text[:40]!r}")

    return Parameter(name, description, {"type": "number"}, parse)


_BY_SCORE: Final = (
    _bound("min", "The lowest score."),
    _bound("max", "The highest score."),
    switch("reverse", "From the highest score down."),
)


@OPERATIONS.add(
    "GET /v1/keys/{key}/zset", "ZRANGE {} 0 0", query=[*_BY_SCORE, *shapes.PAGING], response=Page[ScoredMember]
)
def list_scores(call: Call) -> Steps:
    """List the members of a sorted set by score."""
    offset, limit = shapes.window(call)
    low, high = call.query.get("min", -math.inf), call.query.get("max", math.inf)
    args = by_score(low, high, call.query.get("reverse", False), limit + 1, offset)
    found = yield b"ZRANGE", call.key, *map(word, args)
    members = [ScoredMember(binary(member), shapes.score_of(score)) for member, score in found]
    return shapes.windowed_page(members, offset, limit)


OPERATIONS.expose(
    "POST /v1/keys/{key}/zset",
    SortedSet.update,
    "Add members to a sorted set, or change their scores.",
    body=ScoredMembers,
    response=Added,
)
OPERATIONS.expose(
    "GET /v1/keys/{key}/zset/{member}",
    SortedSet.score,
    "Get the score of a member of a sorted set.",
    response=ScoredMember,
)
OPERATIONS.expose("DELETE /v1/keys/{key}/zset/{member}", SortedSet.discard, "Remove a member from a sorted set.")
