"""INFO keyspace. The store does not count keys with a TTL, so each call scans a bounded part of it."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from everwrite.bindings.access import database_key_counts
from everwrite.bindings.census import count_expiring
from everwrite.bindings.expired_keys import count_expired
from everwrite.crdt.database_keys import database_number, database_prefix, is_instance
from everwrite.errors import EverwriteError

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["KeyspaceInfo"]

KEYS_PER_CALL: Final = 10_000
# A store that needs several calls is scanned at most this often.
PAUSE_SECONDS: Final = 1.0

# Keys, keys with a TTL, and the sum of their TTLs in ms.
Counts = tuple[int, int, float]


def _live_counts(store: Database) -> list[int]:
    return [held - expired for held, expired in zip(database_key_counts(store), count_expired(store)[0], strict=True)]


class _Census:
    """Counts the stored keys that begin with a prefix, by database number, a part of them on each call."""

    def __init__(self, store: Database, prefix: bytes) -> None:
        self._store, self._prefix = store, prefix
        self._resume = b""
        self._partial: list[Counts] = []
        self._whole: list[Counts] = []
        self._sizes: list[int] = []  # `_live_counts` at the end of the whole scan
        self._next_scan = 0.0

    def advance(self) -> None:
        if time.monotonic() < self._next_scan:
            return
        # INFO must still answer when the store has failed.
        with suppress(EverwriteError):
            counts, resume = count_expiring(self._store, self._resume or self._prefix, KEYS_PER_CALL, self._prefix)
            if self._resume:
                counts = [(a + x, b + y, c + z) for (a, b, c), (x, y, z) in zip(self._partial, counts, strict=True)]
            if resume is not None or self._resume:
                self._next_scan = time.monotonic() + PAUSE_SECONDS
            self._partial, self._resume = counts, resume or b""
            if resume is None:
                self._whole, self._sizes = counts, _live_counts(self._store)

    def sample(self, number: int) -> Counts:
        samples = (scan[number] for scan in (self._whole, self._partial) if scan and scan[number][0])
        return next(samples, (1, 0, 0.0))

    def share(self, number: int, size: int) -> int:
        """How many of the `size` stored keys of a database number have the prefix."""
        scaled = round(self._whole[number][0] * size / max(self._sizes[number], 1)) if self._whole else 0
        return min(size, max(scaled, self._partial[number][0] if self._resume else 0))


class KeyspaceInfo:
    """`expires` and `avg_ttl` are exact up to KEYS_PER_CALL keys, and else extrapolated from the last whole scan.

    So is `keys` of a regional database, since the store counts all instances together. `databases()`: the ids.
    """

    def __init__(self, store: Database, databases: Callable[[], Sequence[int]]) -> None:
        self._store, self._databases = store, databases
        self._all = _Census(store, b"")
        self._instances: dict[int, _Census] = {}

    def fields(self) -> dict[str, str]:
        """A line for each database that has keys on this node."""
        ids, sizes, lines = self._databases(), _live_counts(self._store), {}
        self._instances = {
            each: self._instances.get(each) or _Census(self._store, database_prefix(each))
            for each in filter(is_instance, ids)
        }
        for census in (self._all, *self._instances.values()):
            census.advance()
        for selected, database in enumerate(ids):
            number, census = database_number(database), self._instances.get(database, self._all)
            if size := census.share(number, sizes[number]) if is_instance(database) else sizes[number]:
                seen, expiring, ttl_ms = census.sample(number)
                lines[f"db{selected}"] = (
                    f"keys={size},expires={round(size * expiring / seen)},avg_ttl={int(ttl_ms / max(expiring, 1))},"
                    f"changes={self._store.user_changes}"
                )
        return lines
