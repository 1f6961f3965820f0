"""The approximate sizes of key ranges."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from everwrite.util.quantities import plural

__all__ = ["Size", "Sizes", "bytes_text", "total"]


class Size(NamedTuple):
    """Live keys, and their bytes as `maxmemory` counts them.

    `uncounted`: further keys of the database that may be in this range, or in another one that is as large.
    """

    keys: int = 0
    bytes: int = 0
    uncounted: int = 0

    @property
    def bytes_max(self) -> int:
        """The bytes if all uncounted keys belong here."""
        return self.bytes + self.uncounted * self.bytes // max(self.keys, 1)

    def __str__(self) -> str:
        if self.uncounted:
            return f"{self.keys:,} to {self.keys + self.uncounted:,} keys, up to {bytes_text(self.bytes_max)}"
        return f"{plural(self.keys, 'key')}, {bytes_text(self.bytes)}" if self.keys else "no keys"


# By region and stored prefix. A missing size is unknown.
Sizes = Mapping[tuple[str, bytes], Size]


def total(sizes: Iterable[tuple[int, Size]]) -> Size:
    """The sum of disjoint ranges, each with its database number."""
    keys = size = 0
    uncounted: dict[int, int] = {}
    for number, each in sizes:
        keys, size = keys + each.keys, size + each.bytes
        uncounted[number] = max(uncounted.get(number, 0), each.uncounted)
    return Size(keys, size, sum(uncounted.values()))


def bytes_text(size: int) -> str:
    """A size in the binary units of `maxmemory`."""
    units = ("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)
    return next((f"{size / (1 << bits):.1f} {unit}" for unit, bits in units if size >> bits), f"{size} B")
