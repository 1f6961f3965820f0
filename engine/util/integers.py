"""Checks of the integer arguments of the embedded API and the client."""

import operator
from typing import SupportsIndex

from everwrite.errors import OverflowError

__all__ = ["array_index", "int64"]


def int64(value: SupportsIndex, name: str = "value") -> int:
    """Raises OverflowError unless the argument `name` is a signed 64-bit integer, and TypeError for other types."""
    number = operator.index(value)
    if -(1 << 63) <= number < 1 << 63:
        return number
    raise OverflowError(f"the {name} is {value!r}; it must be an integer of 64 bits with sign")


def array_index(index: SupportsIndex) -> int:
    """An index, clamped to bounds that no array reaches."""
    return max(-(1 << 62), min(operator.index(index), 1 << 62))
