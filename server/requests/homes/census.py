"""Estimates the sizes of key ranges in one store, in a time that does not grow with it."""

from bisect import bisect_right
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.bindings import access
from everwrite.crdt.buckets import Buckets
from everwrite.crdt.database_keys import RECORD_MARK, database_number, database_of, database_prefix
from everwrite.server.commands.handlers.key_sizes import measure_keys
from everwrite.server.common.planning.sizes import Size

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["Census", "count_ranges"]

KEYS_MAX: Final = 20_000
# After that, each further range gets only one page.
SCAN_SECONDS: Final = 0.5
# The other databases lie here, amid the keys of database 0.
_RESERVED: Final = b"\0ew."


class Census(msgspec.Struct, array_like=True, frozen=True):
    """The ranges that have keys at one node, by stored prefix. It has `filled` some of its region's `partitions`."""

    region: str
    filled: frozenset[int]
    partitions: int
    sizes: dict[bytes, Size]


async def count_ranges(store: Database, numbers: Collection[int], prefixes: Sequence[bytes]) -> dict[bytes, Size]:
    """The ranges of these databases that have keys, split at the client `prefixes`. Raises `StorageError`."""
    listed = sorted({b"", *prefixes})
    buckets = Buckets({prefix: at for at, prefix in enumerate(listed) if prefix})
    bounds = sorted({*listed, *map(_end_of, listed), _RESERVED})
    sizes: dict[bytes, Size] = {}
    skipped: set[bytes] = set()
    start: bytes | None = b""
    hurry_at = trio.current_time() + SCAN_SECONDS
    while start is not None:
        await trio.lowlevel.checkpoint()
        page, start = measure_keys(store, start)
        key = stem = name = b""
        for size, key, _ in page:
            stem = database_prefix(database_of(key))
            name = RECORD_MARK if key.startswith(RECORD_MARK) else stem + listed[buckets.level_of(key)]
            before = sizes.get(name, Size())
            sizes[name] = Size(before.keys + 1, before.bytes + size)
        if start is None or not page:
            continue
        is_enough = sizes[name].keys >= KEYS_MAX or trio.current_time() > hurry_at or _number_of(name) not in numbers
        if name == RECORD_MARK:
            start = max(start, _end_of(name))
        elif is_enough and (stem or not key.startswith(_RESERVED)):
            skipped.add(name)
            at = bisect_right(bounds, key[len(stem) :])
            bound = stem + bounds[at] if at < len(bounds) else _end_of(stem)
            start = max(start, bound) if bound else None
    sizes = {name: size for name, size in sizes.items() if name != RECORD_MARK and _number_of(name) in numbers}
    return _extrapolated(sizes, skipped, access.database_key_counts(store))


def _extrapolated(sizes: dict[bytes, Size], skipped: set[bytes], counts: Sequence[int]) -> dict[bytes, Size]:
    """Attribute the rest of each database's keys to the ranges that were not scanned to their end."""
    for number, count in enumerate(counts):
        names = [name for name in sizes if _number_of(name) == number]
        rest, large = max(0, count - sum(sizes[name].keys for name in names)), skipped.intersection(names)
        for name in large:
            size = sizes[name]._replace(uncounted=rest)
            sizes[name] = size if len(large) > 1 else Size(size.keys + rest, size.bytes_max)
    return sizes


def _number_of(stored: bytes) -> int:
    return database_number(database_of(stored))


def _end_of(prefix: bytes) -> bytes:
    """The first key after all that begin with `prefix`; empty if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem and stem[:-1] + bytes([stem[-1] + 1])
