"""The arguments and replies of sorted set commands."""

import math
from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

from everwrite.types.coding import checked_bytes
from everwrite.util.integers import int64

_ADD_OPTIONS: Final = {None: (), "absent": ("NX",), "present": ("XX",), "greater": ("GT",), "less": ("LT",)}


def _add_options(condition: str | None) -> tuple[str, ...]:
    if condition not in _ADD_OPTIONS:
        raise ValueError(f"condition={condition!r}: expected 'absent', 'present', 'greater' or 'less'")
    return _ADD_OPTIONS[condition]


def _score(value: float) -> float:
    if math.isnan(value):
        raise ValueError("a score is NaN")
    return float(value)


def _scores(scores: Mapping[bytes, float]) -> list[float | bytes]:
    return [each for member, score in scores.items() for each in (_score(score), checked_bytes(member))]


Condition = Annotated[Literal["absent", "present", "greater", "less"] | None, _add_options]
Score = Annotated[float, _score]
Scores = Annotated[Mapping[bytes, float], _scores]


def by_score(minimum: float, maximum: float, reverse: bool, limit: int | None, offset: int = 0) -> list[str | float]:
    """The arguments of ZRANGE for a range of scores."""
    if limit is not None and limit < 0:
        raise ValueError(f"limit={limit!r}: expected 0 or more")
    low, high = _score(minimum), _score(maximum)
    bounds = (high, low, "REV") if reverse else (low, high)
    return [*bounds, "BYSCORE", "LIMIT", offset, -1 if limit is None else int64(limit), "WITHSCORES"]


def pairs(reply: list[list[Any]]) -> list[tuple[bytes, float]]:
    """Members and their scores."""
    return [(member, score) for member, score in reply]
