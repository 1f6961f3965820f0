"""INFO keyspace. The store does not count keys with a TTL, so each call scans a bounded part of it."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from everwrite.bindings.access import database_key_counts
from everwrite.bindings.census import count_expiring
from everwrite.errors import EverwriteError

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["KeyspaceInfo"]

KEYS_PER_CALL: Final = 10_000
# A store that needs several calls is scanned at most this often.
PAUSE_SECONDS: Final = 1.0

# Keys, keys with a TTL, and the sum of their TTLs in ms.
Counts = tuple[int, int, float]


class KeyspaceInfo:
    """`expires` and `avg_ttl` are exact up to KEYS_PER_CALL keys, and else extrapolated from the last whole scan."""

    def __init__(self, store: Database) -> None:
        self._store = store
        self._resume = b""
        self._partial: list[Counts] = []
        self._whole: list[Counts] = []
        self._next_scan = 0.0

    def _advance(self) -> None:
        counts, resume = count_expiring(self._store, self._resume, KEYS_PER_CALL)
        if self._resume:
            counts = [(a + x, b + y, c + z) for (a, b, c), (x, y, z) in zip(self._partial, counts, strict=True)]
        if resume is not None or self._resume:
            self._next_scan = time.monotonic() + PAUSE_SECONDS
        self._partial, self._resume = counts, resume or b""
        if resume is None:
            self._whole = counts

    def fields(self) -> dict[str, str]:
        """A line for each database that has keys on this node."""
        if time.monotonic() >= self._next_scan:
            # INFO must still answer when the store has failed.
            with suppress(EverwriteError):
                self._advance()
        lines = {}
        for database, size in enumerate(database_key_counts(self._store)):
            if size:
                samples = (scan[database] for scan in (self._whole, self._partial) if scan and scan[database][0])
                seen, expiring, ttl_ms = next(samples, (1, 0, 0.0))
                lines[f"db{database}"] = (
                    f"keys={size},expires={round(size * expiring / seen)},avg_ttl={int(ttl_ms / max(expiring, 1))},"
                    f"changes={self._store.user_changes}"
                )
        return lines
