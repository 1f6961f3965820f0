"""The embedded view of a Bloom filter."""

from typing import ClassVar, NamedTuple

from everwrite.api.views import View
from everwrite.bindings.access import as_bytes
from everwrite.types.bloom import bloom_access


class BloomInfo(NamedTuple):
    """The parameters of a filter, its number of distinct items, and about how many bytes it takes on disk."""

    error_rate: float
    capacity: int
    scaling: bool
    items: int
    size_bytes: int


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

    WRITES: ClassVar[tuple[str, ...]] = ("reserve", "add", "clear")

    def reserve(self, error_rate: float, capacity: int, *, scaling: bool = True) -> bool:
        """Create an empty filter for `capacity` items. Returns False, and changes nothing, if the key has one.

        Without `scaling` it refuses further items. Raises ValueError unless 1e-12 <= `error_rate` < 1 and
        1 <= `capacity` <= 10^11.
        """
        return bloom_access.bloom_reserve(self._store, self.key, error_rate, capacity, 2 if scaling else 0)

    def add(self, *items: bytes) -> list[bool]:
        """Add items atomically, and return for each whether it was new.

        A missing filter is created for 100 items at 1%, and scales. One that does not scale takes the items that fit,
        and then raises TooLargeError.
        """
        return bloom_access.bloom_add(self._store, self.key, [as_bytes(item) for item in items])

    def contains(self, *items: bytes) -> list[bool]:
        """For each item, False if it was certainly not added."""
        return bloom_access.bloom_contains(self._store, self.key, [as_bytes(item) for item in items])

    def __contains__(self, item: bytes) -> bool:
        return self.contains(item)[0]

    def count(self) -> int:
        """The number of distinct items, estimated if stores have added concurrently; 0 without the key."""
        return info.items if (info := self.info()) else 0

    def info(self) -> BloomInfo | None:
        """None without the key."""
        found = bloom_access.bloom_info(self._store, self.key)
        return None if found is None else BloomInfo(*found)
