"""Rebuilds the data of a backup at a point in time, in scratch stores."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property, reduce
from pathlib import Path
from typing import Final, NamedTuple

from zstandard import ZstdError

from everwrite.api.database import Database
from everwrite.bindings import access
from everwrite.crdt.database_keys import (
    ALL_REGIONS,
    DATABASES,
    database_of,
    database_prefix,
    instances_prefix,
    reserved_range_end,
)
from everwrite.crdt.key_map import KeyMap
from everwrite.crdt.partitions import PartitionSet
from everwrite.errors import CorruptionError
from everwrite.fs.files import PosixFiles
from everwrite.integrity.backup import assemble_store
from everwrite.integrity.log_archive import Replay
from everwrite.replica.identity import decode_identity
from everwrite.replica.receiving.fences import Fences
from everwrite.replica.sending.withholding import unheld_keys
from everwrite.server.common.placement.residency import excluded
from everwrite.server.common.placement.ring import bitmap_of
from everwrite.server.common.process.descriptors import raise_descriptor_limit
from everwrite.server.common.settings.coverage import Coverage, scopes_in
from everwrite.server.common.settings.global_settings import regional_in
from everwrite.server.common.settings.instance_settings import instance_in
from everwrite.server.common.settings.residency_settings import rules_in
from everwrite.server.common.settings.scope_settings import instance_rows, key_map_of
from everwrite.server.control.config_sync.config_agent import newest_in
from everwrite.server.replication.protocol.identity.expulsions import expelled_stores
from everwrite.server.replication.protocol.residency import awaits_survey, plan_in
from everwrite.server.requests.homes.home_table import HomeTable, Layout
from everwrite.server.services.backup.capture import Progress
from everwrite.server.services.backup.download import Download, downloading, scratch_errors
from everwrite.server.services.backup.repository import Entry, Repository, Source, covering

__all__ = ["Image", "Verified", "rebuilt", "verify"]

PAGE_KEYS: Final = 1000
CACHE_BYTES: Final = 32 << 20


class Image:
    """A cluster's data at `at_ms`, as read-only `stores` that each answer for some partitions. Made by `rebuilt`."""

    def __init__(self, entry: Entry, at_ms: int, stores: list[Database], source_bytes: int) -> None:
        self.backup, self.at_ms, self.stores, self.source_bytes = entry.backup, at_ms, stores, source_bytes
        self._settings = newest_in(stores[0]).settings
        self.regional = regional_in(self._settings)
        self.rules = rules_in(self._settings)
        # An expelled region's regional keys stay stored.
        self.regions = sorted({*self.backup.regions, *(each.region for each in expelled_stores(stores[0]).values())})
        is_own_cut = at_ms == entry.backup.cut_ms and not entry.backup.missing
        self._lagging = () if is_own_cut else tuple(entry.archive.missing)
        self._key_maps: dict[str, KeyMap] = {}
        self._owners = {
            partition: store
            for source, store in zip(self.backup.sources, stores, strict=True)
            for partition in source.partitions
        }

    @cached_property
    def coverage(self) -> Coverage:
        """What it holds, by its own stores, so also for a backup that records no coverage."""
        backup, parts = self.backup, []
        members, expelled = tuple(backup.regions), tuple(sorted({*self.regions} - {*backup.regions}))
        for source, store in zip(backup.sources, self.stores, strict=True):
            rules = backup.coverage.residency if backup.coverage else plan_in(store).serving
            unfilled = backup.is_unfilled or awaits_survey(store, source.store_id)
            unfilled |= bool(unheld_keys(store) - excluded(rules, backup.region))
            parts.append(
                Coverage(
                    backup.region,
                    members,
                    expelled,
                    scopes_in(self._settings),
                    rules,
                    lagging=self._lagging,
                    unfilled=unfilled,
                )
            )
        return reduce(Coverage.meet, parts)

    def store_of(self, key: bytes) -> Database:
        """The store that answers for a stored key."""
        return self._owners[self.stores[0].placement.partition_of(key, self.backup.bits)]

    def key_map(self, region: str) -> KeyMap:
        """The mapping that the clients of a region had."""
        if region not in self._key_maps:
            self._key_maps[region] = key_map_of(self._settings, region)
        return self._key_maps[region]

    def unrepaired(self, keys: Iterable[tuple[Database, bytes, str]]) -> list[bytes]:
        """Those of some `keys` that have late writes of a former owner."""
        with ExitStack() as stack:
            fences = {}
            for store in self.stores:
                table = HomeTable(store, self.backup.region, {})
                table.lay_out(Layout(instance_rows(self._settings, self.backup.region)))
                table.refresh()
                if table.guards:
                    fences[id(store)] = its = Fences(store)
                    its.configure(table.guards)
                    stack.callback(its.configure, {})
            fenced = ((fences.get(id(store)), key) for store, key, _ in (keys if fences else ()))
            return [key for each, key in fenced if each and each.is_tainted(key)]

    def database_id(self, number: int, region: str) -> int:
        """The id of the database `number` of `region`, also if another region had taken it over."""
        return instance_in(self._settings, number, region if number in self.regional else ALL_REGIONS).id

    def instances(self, number: int) -> set[int]:
        """The ids of a database's regional instances that have keys."""
        found: set[int] = set()
        for store in self.stores:
            start = prefix = instances_prefix(number)
            while (page := access.keys(store, start, 1)) and page[0][0].startswith(prefix):
                found.add(database := database_of(page[0][0]))
                stem = database_prefix(database)
                start = max(stem and stem[:-1] + bytes([stem[-1] + 1]), page[0][0] + b"\0")
        return found - {number}

    def regional_scopes(self, number: int, region: str, prefix: bytes) -> list[bytes]:
        """The regional prefixes under which a region had keys that begin with `prefix`; b"" for a regional database."""
        return [
            each
            for each in ([b""] if number in self.regional else self.key_map(region).prefixes)
            if (each.startswith(prefix) or prefix.startswith(each))
            and any(self.keys_of(number, region, max(each, prefix)))
        ]

    def keys_of(self, number: int, region: str, prefix: bytes) -> Iterator[tuple[Database, bytes, str]]:
        """As `keys`, for the database `number` as the clients of a region saw it."""
        key_map, database = self.key_map(region), self.database_id(number, region)
        for each in key_map.listed_ids(database, prefix):
            yield from (found for found in self.keys(each, prefix) if key_map.lists(database, found[1]))

    def keys(self, database: int, prefix: bytes) -> Iterator[tuple[Database, bytes, str]]:
        """The store, stored key and kind of each key that has a database id and begins with `prefix`."""
        prefix = database_prefix(database) + prefix
        for store in self.stores:
            start = prefix
            while page := access.keys(store, start, PAGE_KEYS):
                # The reserved ranges within database 0 begin with a zero byte.
                whole = page[-1][0].startswith(prefix) and (database or page[0][0] >= b"\1")
                for key, kind in page:
                    start = key + b"\0"
                    if not whole and (not key.startswith(prefix) or (database == 0 and reserved_range_end(key))):
                        break
                    if len(self.stores) == 1 or self.store_of(key) is store:
                        yield store, key, kind
                else:
                    continue
                if database or not key.startswith(prefix):
                    break
                start = reserved_range_end(key) or start


@contextmanager
def rebuilt(download: Download, entry: Entry, at_ms: int, progress: Progress) -> Iterator[Image]:
    """The image of a backup at a time within its archive, which lasts for the block.

    Raises `CorruptionError` for a missing or damaged object, and `BackupError`.
    """
    sources = list(zip(entry.backup.sources, entry.archive.log_ends, strict=True))
    total = sum(part.size for source, _ in sources for part in source.parts())
    total += sum(end - source.log_start for source, end in sources)
    done = 0
    raise_descriptor_limit()  # a store keeps all its tables open
    with ExitStack() as opened:
        stores = []
        with scratch_errors():
            download.prepare(entry.backup.sources)
            for number, (source, end) in enumerate(sources):
                path = download.stores / str(number)
                for size in download.tables(source, path / "tables"):
                    progress("reading the backup", done := done + size, total)
                store = opened.enter_context(_open(source, path))
                # The backup's own log suffices for its cut, unless late updates were still to come.
                last = source.log_end if at_ms == entry.backup.cut_ms and not entry.backup.missing else end
                for size in _replay(download, source, store, entry.backup.bits, last, at_ms):
                    progress("reading the backup", done := done + size, total)
                store.set_time(at_ms)
                stores.append(store)
        progress("reading the backup", total, total)
        yield Image(entry, at_ms, stores, total)


class Verified(NamedTuple):
    """What a rebuilt backup holds."""

    keys: int
    coverage: Coverage


def verify(repository: Repository, entry: Entry, scratch: Path | None, progress: Progress) -> Verified:
    """Rebuild a backup up to the end of its archive, and check the result.

    Raises `CorruptionError` if it could not be restored, and `BackupError` if it cannot be read.
    """
    with (
        downloading(repository, scratch) as download,
        rebuilt(download, entry, entry.archive.until_ms, progress) as image,
    ):
        for source, store in zip(entry.backup.sources, image.stores, strict=True):
            for damage in store.verify().damages:
                raise CorruptionError(f"the data of node {source.node} is damaged: {damage.fault}", path=repository.url)
        instances = [each for number in range(DATABASES) for each in image.instances(number)]
        keys = sum(1 for database in (*range(DATABASES), *instances) for _ in image.keys(database, b""))
        return Verified(keys, image.coverage)


def _open(source: Source, path: Path) -> Database:
    try:
        identity = decode_identity(source.identity, f"the identity of node {source.node}")
        assemble_store(PosixFiles(), str(path), identity, source.tables())
        # Background work would remove the keys that have expired since.
        return Database(path, "os", background=False, block_cache_bytes=CACHE_BYTES, mapped_reads=False, table_bytes=0)
    except (ValueError, TypeError, LookupError, OverflowError, AttributeError, ZstdError) as error:
        # A store trusts the structure of its own checksummed files, but these come from elsewhere.
        raise CorruptionError(
            f"the identity or checkpoint of node {source.node} is malformed ({error!r}); use another backup", path=""
        ) from error


def _replay(download: Download, source: Source, store: Database, bits: int, end: int, at_ms: int) -> Iterator[int]:
    partitions = PartitionSet(bitmap_of(source.partitions, 1 << bits), bits, store.placement)
    replay = Replay(store, partitions, source.log_start, source.snapshot_end, end, at_ms)
    position, repository = source.log_start, download.repository
    for where in covering(repository.log_ranges(source.series), position, end):
        frames, complete_ms = download.log(where)
        replay.feed(frames)
        yield min(where.end, end) - position
        position = where.end
        if complete_ms >= at_ms and position >= source.log_end:
            position = end
            break
    if position < end:
        where_missing = f"{repository.url}/log/{source.series}"
        raise CorruptionError(f"{where_missing}: the object at {position:016x} is missing", path=where_missing)
    replay.finish()
