"""The HTTP routes of sorted sets."""

import math
from typing import Annotated, Final

from everwrite.server.services.web.data import shapes
from everwrite.server.services.web.data.operations import Call, Operations, Steps
from everwrite.server.services.web.data.shapes import SOME, Added, Body, Page, Score
from everwrite.server.services.web.error_responses import not_found
from everwrite.server.services.web.specs import Binary, Parameter, binary, raw, switch

OPERATIONS: Final = Operations()


class ScoredMember(Body):
    """A member of a sorted set."""

    member: Binary
    score: Score


class ScoredMembers(Body):
    """Members to add, or to give a new score."""

    members: Annotated[list[ScoredMember], SOME]


def _bound(name: str, description: str) -> Parameter:
    def parse(text: str) -> bytes:
        try:
            if not math.isnan(number := float(text)):
                return repr(number).encode()
        except ValueError:
            pass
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
    low, high = call.query.get("min", b"-inf"), call.query.get("max", b"inf")
    bounds = (high, low, b"REV") if call.query.get("reverse") else (low, high)
    found = yield b"ZRANGE", call.key, *bounds, b"BYSCORE", b"LIMIT", b"%d" % offset, b"%d" % (limit + 1), b"WITHSCORES"
    members = [ScoredMember(binary(member), shapes.score_of(score)) for member, score in found]
    return shapes.windowed_page(members, offset, limit)


@OPERATIONS.add("POST /v1/keys/{key}/zset", "ZADD {} 0 member", body=ScoredMembers, response=Added)
def set_scores(call: Call) -> Steps:
    """Add members to a sorted set, or change their scores."""
    words = [word for each in call.body.members for word in (str(each.score).encode(), raw(each.member))]
    return Added((yield b"ZADD", call.key, *words))


@OPERATIONS.add("GET /v1/keys/{key}/zset/{member}", "ZSCORE {} member", response=ScoredMember)
def get_score(call: Call) -> Steps:
    """Get the score of a member of a sorted set."""
    score = yield b"ZSCORE", call.key, call.name
    if score is None:
        raise not_found("there is no such member")
    return ScoredMember(binary(call.name), shapes.score_of(score))


@OPERATIONS.add("DELETE /v1/keys/{key}/zset/{member}", "ZREM {} member")
def delete_score(call: Call) -> Steps:
    """Remove a member from a sorted set."""
    yield b"ZREM", call.key, call.name
