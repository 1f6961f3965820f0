"""Arrays that are indexed by document id, and conversions between bitmaps and arrays of ids."""

from array import array
from collections.abc import Iterator, Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import DTypeLike, NDArray
from pyroaring import BitMap

from everwrite.server.search.steps import Records, Steps

__all__ = ["DOCS_PER_STEP", "Array", "Column", "bitmap_of", "export_items", "ids_in", "slices_of"]

Array = NDArray[Any]
DOCS_PER_STEP: Final = 32768
_ITEMS_PER_RECORD: Final = 2048
_RECORD_BYTES: Final = 1 << 20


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


def export_items(items: Sequence[bytes | None], docs: BitMap, absent: bytes | None = None) -> Records:
    """The items of `docs` at their positions, in lists of bounded size, and then None."""
    some: list[bytes | None] = []
    size = 0
    for doc in range(min(len(items), docs.max() + 1)) if docs else ():
        some.append(item := items[doc] if doc in docs else absent)
        if (size := size + len(item or b"")) >= _RECORD_BYTES or len(some) == _ITEMS_PER_RECORD:
            yield some
            some, size = [], 0
    yield from (some, None)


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

    def export(self, docs: BitMap) -> Records:
        """The values of `docs`, for `restore`."""
        for some in slices_of(docs):
            yield self.values.take(ids_in(some)).tobytes()

    def restore(self, records: Records, docs: BitMap) -> Steps[None]:
        """The inverse of `export`."""
        if docs:
            self[docs.max()] = self._default
        for some in slices_of(docs):
            self.values[ids_in(some)] = np.frombuffer(next(records), self.values.dtype)
            yield None
