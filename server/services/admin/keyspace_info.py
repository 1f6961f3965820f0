"""INFO keyspace. The store does not count keys with a TTL, so each call scans a bounded part of it."""

import time
from collections.abc import Callable
from contextlib import suppress
from operator import itemgetter, sub
from typing import TYPE_CHECKING, Final

import trio

from everwrite.bindings.access import database_key_counts
from everwrite.bindings.census import count_expiring
from everwrite.bindings.expired_keys import count_expired
from everwrite.bindings.resident_reads import without_waiting
from everwrite.crdt.database_keys import database_number, database_prefix, instances_prefix, is_instance, is_regional_id
from everwrite.crdt.key_map import KeyMap
from everwrite.errors import EverwriteError, StorageError

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["KeyspaceInfo"]

KEYS_PER_CALL: Final = 10_000
# A store that needs several calls is scanned at most this often.
PAUSE_SECONDS: Final = 1.0
# So is one with more keys, for an INFO that names no section.
UNSAMPLED_KEYS: Final = 256
# Such an INFO repeats the whole section for as long if regional prefixes need more censuses than this.
UNSAMPLED_CENSUSES: Final = 16
DISK_POLL_SECONDS: Final = 0.002
# A failed read looks like a slow one, so the last scan waits for its reads.
DISK_POLLS_MAX: Final = 500

# Keys, keys with a TTL, and the sum of their TTLs in ms.
Counts = tuple[int, int, float]


def _live_counts(store: Database) -> list[int]:
    counts = database_key_counts(store)
    with suppress(StorageError):  # clients send INFO when they connect, also during a table repair
        return list(map(sub, counts, count_expired(store)[0], strict=True))
    return counts


class _Census:
    """Counts the stored keys that begin with a prefix, by database number, a part of them on each call."""

    def __init__(self, store: Database, prefix: bytes) -> None:
        self._store, self._prefix = store, prefix
        self._resume = b""
        self._partial: list[Counts] = []
        self._whole: list[Counts] = []
        self._sizes: list[int] = []  # `_live_counts` at the end of the whole scan
        self._next_scan = self._next_sample = 0.0

    def advance(self, sizes: list[int], *, sampled: bool) -> None:
        if time.monotonic() < (max(self._next_scan, self._next_sample) if sampled else self._next_scan):
            return
        # INFO must still answer when the store has failed.
        with suppress(EverwriteError):
            counts, resume = count_expiring(self._store, self._resume or self._prefix, KEYS_PER_CALL, self._prefix)
            if self._resume:
                counts = [(a + x, b + y, c + z) for (a, b, c), (x, y, z) in zip(self._partial, counts, strict=True)]
            if resume is not None or self._resume:
                self._next_scan = time.monotonic() + PAUSE_SECONDS
            elif sum(map(itemgetter(0), counts)) > UNSAMPLED_KEYS:
                self._next_sample = time.monotonic() + PAUSE_SECONDS
            self._partial, self._resume = counts, resume or b""
            if resume is None:
                self._whole, self._sizes = counts, sizes

    def sample(self, number: int) -> Counts:
        scan = self._whole if self._whole and self._whole[number][0] else self._partial
        return scan[number] if scan and scan[number][0] else (1, 0, 0.0)

    def share(self, number: int, size: int) -> int:
        """How many of the `size` stored keys of a database number have the prefix."""
        scaled = round(self._whole[number][0] * size / max(self._sizes[number], 1)) if self._whole else 0
        return min(size, max(scaled, self._partial[number][0] if self._resume else 0))


def _terms(key_map: KeyMap, database: int) -> dict[bytes, int]:
    """The stored prefixes whose counts, added (1) and subtracted (-1), give those of a database. b"": its number."""
    if is_regional_id(database):
        return dict.fromkeys(key_map.stored_prefixes(database), 1)
    terms = {database_prefix(database) if is_instance(database) else b"": 1}
    if key_map.is_mixed(database):
        if not is_instance(database):
            terms[instances_prefix(database)] = -1
        terms[database_prefix(key_map.view(database))] = 1
        stems = (database_prefix(database) + prefix for prefix in key_map.prefixes)
        terms |= {stem: -1 for stem in stems if not key_map.lists(database, stem)}
    return terms


class KeyspaceInfo:
    """Computes the section. `expires` and `avg_ttl` are exact up to KEYS_PER_CALL small keys, and else extrapolated.

    So is the number of regional keys, since the store counts those of all regions together.
    """

    def __init__(self, store: Database, key_map: Callable[[], KeyMap]) -> None:
        self._store, self._key_map = store, key_map
        self._censuses: dict[bytes, _Census] = {}
        # A key map, with the number and the `_terms` of each of its databases.
        self._layout: tuple[KeyMap | None, list[int], list[dict[bytes, int]]] = None, [], []
        self._lines: dict[str, str] = {}
        self._lines_until = 0.0

    def resident_fields(self, *, sampled: bool = False) -> dict[str, str]:
        """As `fields`, but raises BlockingIOError instead of waiting for the disk."""
        return without_waiting(self._store, lambda: self.fields(sampled=sampled))

    async def wait_for_fields(self) -> dict[str, str]:
        """As `fields`, but other tasks run while the disk reads."""
        for _ in range(DISK_POLLS_MAX):
            await trio.sleep(DISK_POLL_SECONDS)
            with suppress(BlockingIOError):
                return self.resident_fields()
        return self.fields()

    def fields(self, *, sampled: bool = False) -> dict[str, str]:
        """A line for each database that has keys on this node."""
        if sampled and len(self._censuses) > UNSAMPLED_CENSUSES and time.monotonic() < self._lines_until:
            return self._lines
        key_map, sizes, lines = self._key_map(), _live_counts(self._store), {}
        if key_map is not self._layout[0]:
            self._layout = key_map, [*map(database_number, key_map.ids)], [_terms(key_map, x) for x in key_map.ids]
        _, numbers, all_terms = self._layout
        terms = {at: each for at, each in enumerate(all_terms) if sizes[numbers[at]]}
        prefixes = [prefix for each in terms.values() for prefix in each]
        self._censuses = {prefix: self._censuses.get(prefix) or _Census(self._store, prefix) for prefix in prefixes}
        for census in self._censuses.values():
            census.advance(sizes, sampled=sampled)
        for selected, own in terms.items():
            number, size, expiring, ttl_ms = numbers[selected], 0, 0.0, 0.0
            for prefix, sign in own.items():
                census = self._censuses[prefix]
                keys = sign * (census.share(number, sizes[number]) if prefix else sizes[number])
                seen, seen_expiring, seen_ttl_ms = census.sample(number)
                size += keys
                expiring += keys * seen_expiring / seen
                ttl_ms += keys * seen_ttl_ms / seen
            if size > 0:
                expires = min(max(round(expiring), 0), size)
                lines[f"db{selected}"] = (
                    f"keys={size},expires={expires},avg_ttl={max(int(ttl_ms / expiring), 0) if expires else 0},"
                    f"changes={self._store.user_changes}"
                )
        self._lines, self._lines_until = lines, time.monotonic() + PAUSE_SECONDS
        return lines
