"""Arrays that are indexed by document id, and conversions between bitmaps and arrays of ids."""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from typing import Any, Final

import numpy as np
from numpy.typing import DTypeLike, NDArray
from pyroaring import BitMap

__all__ = ["DOCS_PER_STEP", "Array", "Column", "bitmap_of", "ids_in", "slices_of"]

Array = NDArray[Any]
DOCS_PER_STEP: Final = 32768


def ids_in(docs: BitMap) -> Array:
    """The ids in ascending order, as uint32."""
    return np.frombuffer(docs.to_array(), np.uint32)


def bitmap_of(ids: Array) -> BitMap:
    """The inverse of `ids_in`."""
    return BitMap(array("I", ids.tobytes()), optimize=False)


def slices_of(docs: BitMap, size: int = DOCS_PER_STEP) -> Iterator[BitMap]:
    """Ascending parts of at most `size` documents."""
    for start in range(0, count := len(docs), size):
        yield docs if count <= size else docs[start : start + size]


class Column:
    """An array that grows when it is written, which replaces `values`."""

    def __init__(self, dtype: DTypeLike, default: float = 0) -> None:
        self._default = default
        self.values: Array = np.full(16, default, dtype)

    def __setitem__(self, doc: int, value: complex) -> None:
        if doc >= len(self.values):
            more = np.full(doc + doc // 2 - len(self.values), self._default, self.values.dtype)
            self.values = np.concatenate((self.values, more))
        self.values[doc] = value
