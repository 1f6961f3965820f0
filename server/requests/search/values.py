"""The values in results: bytes, floats, lists of them, and None for a missing one."""

from __future__ import annotations

import math
from typing import Any, Final

from everwrite.server.requests.search.words import number_in

__all__ = ["Row", "as_number", "as_text", "order_of", "size_of"]

Row = dict[bytes, Any]
_INVERTED: Final = bytes(range(255, -1, -1))
_VALUE_BYTES: Final = 80


def as_number(value: object) -> float | None:
    """A number, or a text that spells one; otherwise None."""
    return value if isinstance(value, float) else number_in(value) if isinstance(value, bytes) else None


def as_text(value: Any) -> Any:
    """A value as replies have it: numbers are text, with 12 significant digits unless they are integers."""
    if type(value) is float:
        return b"%d" % value if value.is_integer() and abs(value) < 1 << 63 else b"%.12g" % value
    return [as_text(each) for each in value] if isinstance(value, list | tuple) else value


def order_of(value: object, descending: bool) -> tuple[int, float | bytes]:
    """A key for an ascending sort: numbers, then texts, then all else."""
    if isinstance(value, float) and not math.isnan(value):
        return 0, -value if descending else value
    if isinstance(value, bytes):
        # The terminator puts a text after those that begin with it.
        return 1, value.replace(b"\0", b"\0\1").translate(_INVERTED) + b"\xff\xff" if descending else value
    return 2, 0.0


def size_of(values: Any) -> int:
    """An estimate of the memory that a collection of values takes."""
    size = _VALUE_BYTES * (len(values) + 2)
    for each in values:
        size += len(each) if type(each) is bytes else size_of(each) if isinstance(each, list | tuple) else 0
    return size
