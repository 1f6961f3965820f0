"""The reducers of GROUPBY. Their states are plain data that can be merged, so each shard reduces its own rows."""

import math
import operator
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from everwrite.server.search.aggregation.groups import merge_moments, moments_of, number_of
from everwrite.server.search.schema.words import Words, unsupported
from everwrite.server.search.values import Row, order_of

__all__ = ["Reducer", "parse_reducer"]


class Reducer(NamedTuple):
    """One reducer. `lift` gives the state of a row, or None to skip it. `merge` may change its first argument.

    `empty` is the result without a state. If it `grows`, its state is a collection of the values.
    """

    names: list[bytes]
    lift: Callable[[Row], Any]
    merge: Callable[[Any, Any], Any]
    result: Callable[[Any], Any] = float
    empty: Any = 0.0
    grows: bool = False


_FOLDS: Final[dict[bytes, Callable[[Any, Any], Any]]] = {b"SUM": operator.add, b"MIN": min, b"MAX": max}


def _distinct(value: Any) -> dict[Any, None] | None:
    return None if value is None else dict.fromkeys(value if isinstance(value, list | tuple) else (value,))


def _quantile(values: list[float], part: float) -> float:
    rank = max(math.ceil(part * len(values)) - 1, 0)
    return float(np.partition(values, rank)[rank])


def parse_reducer(function: bytes, words: Words) -> Reducer:
    """The reducer with this upper-case name. It takes its arguments from `words`. Raises `CommandError`."""
    if function == b"COUNT":
        return Reducer([], lambda _row: 1, operator.add)
    names = [name := words.take().removeprefix(b"@")]
    number, moments = partial(number_of, name), partial(moments_of, name)
    match function:
        case b"SUM" | b"MIN" | b"MAX":
            return Reducer(names, number, _FOLDS[function])
        case b"AVG":
            return Reducer(names, moments, merge_moments, lambda state: state[1] / state[0])
        case b"STDDEV":
            return Reducer(names, moments, merge_moments, lambda state: math.sqrt(state[2] / max(state[0] - 1, 1)))
        case b"COUNT_DISTINCT" | b"COUNT_DISTINCTISH":
            return Reducer(
                names, lambda row: _distinct(row.get(name)), operator.ior, lambda s: float(len(s)), grows=True
            )
        case b"TOLIST":
            return Reducer(names, lambda row: _distinct(row.get(name)), operator.ior, tuple, (), grows=True)
        case b"QUANTILE":
            part = words.number(0, 1)
            return Reducer(
                names,
                lambda row: None if (x := number(row)) is None else [x],
                operator.iadd,
                lambda s: _quantile(s, part),
                grows=True,
            )
        case b"FIRST_VALUE":
            by = words.take().removeprefix(b"@") if words.accept(b"BY") else b""
            descending = words.accept(b"ASC", b"DESC") == b"DESC"
            return Reducer(
                [name, by] if by else names,
                lambda row: (row.get(name), row.get(by)),
                lambda *states: min(states, key=lambda state: order_of(state[1], descending)),
                operator.itemgetter(0),
            )
    raise unsupported("reducer", function)
