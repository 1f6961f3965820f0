"""The operations of a Bloom filter."""

import operator
from typing import Annotated, NamedTuple

from everwrite.api.declarations import accessor, embedded_read, read, write
from everwrite.api.views import View
from everwrite.bindings.access import as_bytes
from everwrite.types.bloom import bloom_access
from everwrite.types.bloom.coding import truths

OTHER_COMMANDS = {"read": "bf.info", "once": "bf.add bf.insert"}


class BloomInfo(NamedTuple):
    """The parameters of a filter, its number of distinct items, and about how many bytes it takes on disk."""

    error_rate: float
    capacity: int
    scaling: bool
    items: int
    size_bytes: int


@accessor("bloom", "The Bloom filter at `key`; it exists once it is reserved or has an item.")
class BloomFilter(View):
    """Tells whether an item was added, without keeping it. It may be wrong about an item that was not.

    >>> import tempfile, everwrite
    >>> db = everwrite.open(tempfile.mkdtemp(), "os")
    >>> crawled = db.bloom(b"crawled")
    >>> crawled.reserve(error_rate=0.001, capacity=1_000_000)
    True
    >>> crawled.add(b"/home", b"/about", b"/home")
    [True, True, False]
    >>> b"/about" in crawled, b"/shop" in crawled, crawled.count()
    (True, False, 2)
    >>> db.close()

    Each method raises WrongTypeError if the key holds another type.
    """

    @write("BF.RESERVE error_rate capacity ...", args=lambda scaling: () if scaling else ("NONSCALING",), returns=None)
    def reserve(self, error_rate: float, capacity: Annotated[int, operator.index], *, scaling: bool = True) -> bool:
        """Create an empty filter for `capacity` items. Without `scaling` it refuses further items.

        Returns False, and changes nothing, if the key has one. Raises ValueError unless 1e-12 <= `error_rate` < 1 and
        1 <= `capacity` <= 10^11. The client raises ServerError in both cases.
        """
        return bloom_access.bloom_reserve(self._store, self.key, error_rate, capacity, 2 if scaling else 0)

    @write("BF.MADD *items", reply=truths, empty=[])
    def add(self, *items: bytes) -> list[bool]:
        """Add items atomically, and return for each whether it was new in this store or region.

        A missing filter is created for 100 items at 1%, and scales. One that does not scale takes the items that fit,
        and then raises TooLargeError.
        """
        return bloom_access.bloom_add(self._store, self.key, [as_bytes(item) for item in items])

    @read("BF.MEXISTS *items", reply=truths, empty=[])
    def contains(self, *items: bytes) -> list[bool]:
        """For each item, False if it was certainly not added."""
        return bloom_access.bloom_contains(self._store, self.key, [as_bytes(item) for item in items])

    @read("BF.EXISTS item", name="_contains_one")
    def __contains__(self, item: bytes) -> bool:
        """As `contains`, for one item."""
        return self.contains(item)[0]

    @read("BF.CARD")
    def count(self) -> int:
        """The number of distinct items, estimated if replicas have added concurrently; 0 without the key."""
        return info.items if (info := self.info()) else 0

    @embedded_read
    def info(self) -> BloomInfo | None:
        """None without the key."""
        found = bloom_access.bloom_info(self._store, self.key)
        return None if found is None else BloomInfo(*found)
