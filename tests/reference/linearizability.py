"""Whether what clients saw of a register is linearizable, when no value is written twice.

Gibbons and Korach, *Testing shared memories*, SIAM J. Comput. 26(4), 1997: the operations about one value, its write
and the reads of it, happen side by side. From the first end among them to the last beginning the register holds that
value for certain: these spans must not overlap. Where the last beginning comes first they can all happen at one
moment between the two, which must not lie within such a span of another value.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise

__all__ = ["Operation", "violation"]


@dataclass(frozen=True, slots=True)
class Operation:
    """A write of a value, or a read of it; None: nothing is there, as at first. `end` is infinite when nobody knows
    whether a write was done, or will yet be."""

    writes: bool
    value: object
    start: float
    end: float


def violation(history: Iterable[Operation]) -> str | None:
    """What can't be, in a history of one register; None: it is linearizable."""
    about: dict[object, list[Operation]] = defaultdict(list)
    about[None].append(Operation(True, None, -math.inf, -math.inf))
    for operation in history:
        about[operation.value].append(operation)
    certain: list[tuple[float, float, object]] = []
    moments: list[tuple[float, float, object]] = []
    for value, operations in about.items():
        writes = [each for each in operations if each.writes]
        if not writes:
            return f"{value!r} was read and never written"
        if len(writes) > 1:
            raise ValueError(f"{value!r} was written twice")
        if any(each.end < writes[0].start for each in operations):
            return f"{value!r} was read before it was written"
        if len(operations) == 1 and writes[0].end == math.inf:
            continue  # nobody has seen it
        first_end, last_start = min(each.end for each in operations), max(each.start for each in operations)
        if first_end < last_start:
            certain.append((first_end, last_start, value))
        else:
            moments.append((last_start, first_end, value))
    certain.sort(key=lambda span: span[:2])
    for (_, end, one), (start, _, other) in pairwise(certain):
        if start < end:
            return f"{one!r} was there before and after {other!r}"
    for start, end, value in moments:
        for begins, ends, other in certain:
            if begins < start and end < ends:
                return f"{value!r} was written while nothing but {other!r} was there"
    return None
