"""Restores a backup into a running cluster: chooses it, rebuilds it, and only then writes."""

from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from everwrite.crdt.database_keys import (
    DATABASES,
    client_key,
    database_number,
    instance_id,
    is_regional_id,
    without_generation,
)
from everwrite.errors import BackupError, EverwriteError, shown_key
from everwrite.server.commands.handlers.flush_history import Flush
from everwrite.server.commands.handlers.internal.erasures import Order
from everwrite.server.common.settings.coverage import Gap
from everwrite.server.common.settings.effective_rules import ClusterState, EffectiveRules
from everwrite.server.common.settings.global_settings import regional_prefixes
from everwrite.server.common.settings.instance_settings import instances_in
from everwrite.server.common.settings.memory_settings import limits_in
from everwrite.server.common.settings.scope_settings import key_map_of
from everwrite.server.control.config_sync.config_agent import newest_in
from everwrite.server.services.backup.capacity import Capacity
from everwrite.server.services.backup.config_writer import (
    AddedIndexes,
    add_homes,
    add_indexes,
    add_scripts,
    add_settings,
    add_users,
    plan_settings,
)
from everwrite.server.services.backup.erased import erased_keys, erasures_of, recorded_erasures
from everwrite.server.services.backup.flushes import join_shards, merge_flushes
from everwrite.server.services.backup.image import Image, rebuilt
from everwrite.server.services.backup.index_copies import IndexClient
from everwrite.server.services.backup.key_writer import Counts, Existing, KeyWriter, Scope, Send, run_retried, sender_of
from everwrite.server.services.backup.residency import RestoreResidency
from everwrite.server.services.backup.restore_coverage import RestoreCoverage
from everwrite.server.services.backup.sketch_hashes import mixing_warning
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.client.blocking import Client
    from everwrite.server.services.backup.download import Download
    from everwrite.server.services.backup.messages import Layout
    from everwrite.server.services.backup.nodes import Nodes
    from everwrite.server.services.backup.repository import Catalog, Entry

__all__ = [
    "Operation",
    "Restore",
    "Result",
    "catch_up",
    "choose",
    "describe_flush",
    "flushed_instances",
    "flushes_of",
    "flushes_within",
    "is_source",
    "iso_time",
    "last_time_before",
    "spared_by",
]


def iso_time(unix_ms: int) -> str:
    """A time as `--at` accepts it."""
    return f"{datetime.fromtimestamp(unix_ms // 1000, UTC):%Y-%m-%dT%H:%M:%S}.{unix_ms % 1000:03d}Z"


def choose(catalog: Catalog, backup_id: str | None, at_ms: int | None) -> tuple[Entry, int]:
    """The backup to restore, and the time. Raises `BackupError`.

    The time is `at_ms`, else the cut of `backup_id`, else the latest that can be restored.
    """
    entries = [entry for entry in catalog.entries if backup_id in (None, entry.backup.id)]
    if backup_id in catalog.damaged and not entries:
        raise BackupError(catalog.damaged[backup_id or ""])
    if backup_id is None and at_ms is None:
        newest = entries[-1].backup.id if entries else ""
        for name, problem in catalog.damaged.items():
            if name >= newest:
                raise BackupError(f"the latest backup is damaged: {problem}; name an intact one with --backup")
    if not entries:
        which = "no completed backup" if backup_id is None else f"no backup {backup_id!r}"
        raise BackupError(f"there is {which}; see `everwrite backups list`")
    if at_ms is None:
        latest = max(reversed(entries), key=lambda entry: entry.archive.until_ms)
        return latest, latest.archive.until_ms if backup_id is None else latest.backup.cut_ms
    for entry in reversed(entries):
        if entry.backup.cut_ms <= at_ms <= entry.archive.until_ms:
            return entry, at_ms
    before = max((each.archive.until_ms for each in entries if each.archive.until_ms < at_ms), default=None)
    after = min((each.backup.cut_ms for each in entries if each.backup.cut_ms > at_ms), default=None)
    nearest = " and ".join(iso_time(each) for each in (before, after) if each is not None)
    raise BackupError(
        f"no backup or archived log covers {iso_time(at_ms)}; the nearest restorable time"
        f"{'s are' if before and after else ' is'} {nearest}"
    )


def flushes_within(
    flushes: Sequence[Flush], scope: Scope, regional: Collection[int] = ()
) -> dict[Flush, tuple[int, ...]]:
    """The flushes that concern a scope, each with the numbers of the scope's databases that it has emptied.

    A FLUSHALL counts for one of the `regional` databases only if its record names the instance of the scope's region.
    """
    numbers = {number: number for number in scope.databases}
    numbers |= {instance_id(number, scope.region): number for number in scope.databases}
    found = {}
    for flush in flushes:
        emptied = {numbers[each] for each in _first_ids(flush) if each in numbers}
        if flush.database is None:
            emptied |= {*scope.databases} - {*regional}
        if emptied:
            found[flush] = tuple(sorted(emptied))
    return found


def flushed_instances(flush: Flush, regions: Sequence[str]) -> list[tuple[int, str]]:
    """The number and region of each instance of a regional database that a flush is known to have emptied."""
    ids = [each for each in _first_ids(flush) if is_regional_id(each)]
    return [
        (database_number(each), region)
        for each in ids
        for region in regions
        if instance_id(database_number(each), region) == each
    ]


def spared_by(
    flush: Flush, region: str, regional: Collection[int], prefixes: tuple[bytes, ...]
) -> Callable[[int, bytes], bool]:
    """A test for the keys of a region's databases that a flush has left, given the regional databases and prefixes.

    A flush empties the global keys and its own region's. In a database that is taken over it empties no global ones.
    """
    ids, tag = {*_first_ids(flush)}, instance_id(0, region)

    def spares(number: int, key: bytes) -> bool:
        is_own = not ids.isdisjoint((number, flush.region + number))
        if number in regional or not (is_own or tag + number in ids):
            return False
        if key.startswith(prefixes):
            return flush.region != tag and tag + number not in ids
        return not is_own

    return spares


def _first_ids(flush: Flush) -> list[int]:
    return [without_generation(each) for each in (flush.databases if flush.database is None else [flush.database])]


def is_source(cluster: Layout, entries: Sequence[Entry]) -> bool:
    """Whether one of these backups was taken of `cluster`."""
    return any(source.store_id in cluster.stores for entry in entries for source in entry.backup.sources)


def describe_flush(flush: Flush) -> str:
    """The command and its time, for a message."""
    command = "FLUSHALL" if flush.database is None else f"FLUSHDB of database {database_number(flush.database)}"
    return f"{command} at {iso_time(flush.at_ms)}"


def flushes_of(entries: Sequence[Entry], cluster: Layout | None = None) -> list[Flush]:
    """The flushes since the oldest backup, oldest first. If the backups are of `cluster`, it adds the latest ones."""
    known = [entry.archive.flushes for entry in entries]
    if cluster and is_source(cluster, entries):
        known.append(cluster.flushes)
    return [flush for flush in join_shards(merge_flushes(*known)) if flush.at_ms > entries[0].backup.cut_ms]


def last_time_before(entries: Sequence[Entry], flush: Flush) -> int:
    """The latest restorable time before one of `flushes_of`, in Unix ms."""
    return min(flush.at_ms - 1, max(each.archive.until_ms for each in entries if each.backup.cut_ms < flush.at_ms))


def catch_up(nodes: Nodes, target: Layout) -> list[str]:
    """Have the target region apply the other regions' writes, which would otherwise merge with the restored values.

    Returns the regions whose latest writes it may still lack.
    """
    others, answers = {*target.regions} - {target.region}, []
    with ThreadPoolExecutor(max(1, len(target.holdings))) as pool:
        calls = [pool.submit(nodes.synchronize, node) for node in target.holdings if others]
    for call in calls:
        with suppress(EverwriteError):  # a node that is down executes none of the writes
            answers.append(call.result())
    return sorted({region for each in answers for region in each.missing} if answers else others)


@dataclass
class Result:
    """What a restore has written. `users_kept`: the cluster has other users of these names.

    `unrepaired`: the keys in which the backup mixes the histories of two owners.
    """

    keys: Counts
    settings: list[str] = field(default_factory=list)
    homes: list[str] = field(default_factory=list)
    scripts: int = 0
    indexes: AddedIndexes = field(default_factory=AddedIndexes)
    users: list[bytes] = field(default_factory=list)
    users_kept: list[bytes] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)  # this and `gaps`: see `RestoreCoverage`
    gaps: list[Gap] = field(default_factory=list)
    unflushed: bool = False  # keys were left out, because residency rules kept them from the undone flush
    unrepaired: list[bytes] = field(default_factory=list)


class Operation(Protocol):
    """A restore's registration with its cluster."""

    def running(self) -> AbstractContextManager[None]:
        """Around the restore's changes."""

    def progress(self, activity: str, done: int, total: int) -> None:
        """Show and report the progress."""

    def writer_of(self, database: int) -> Send:
        """A connection to a database, which the cluster refuses once the restore has ended or was cancelled."""


@dataclass
class Restore:
    """What to restore, and how. Without `config`, it is restored if all keys go to another cluster."""

    entry: Entry
    at_ms: int
    scope: Scope
    # Is told, before any change, of data that would be missing, doubled or revived. It may raise.
    refuse: Callable[[str], None]
    existing: Existing = "refuse"
    config: bool | None = None
    # Only count the keys.
    dry_run: bool = False
    # Go on although no key is restored.
    allow_empty: bool = False
    # The operator has chosen the scope's region, so the backup must know it.
    needs_region: bool = False
    # Succeed although keys are evicted.
    allow_eviction: bool = False
    # Whether the cluster may have been changed, also after an exception.
    started: bool = False

    def run(
        self,
        download: Download,
        nodes: Nodes,
        target: Layout,
        client_of: Callable[[int], Client],
        operation: Operation,
    ) -> Result:
        """Restore into the cluster of `nodes`, whose clients by database `client_of` gives. Raises `EverwriteError`."""
        for each in instances_in(nodes.settings()):
            if each.holder == target.region and each.alias in self.scope.databases:
                raise BackupError(
                    f"{each.holder} serves {each} as database {each.alias}, so nothing was restored: hand it back "
                    "first, or choose other databases with --database"
                )
        residency = RestoreResidency(nodes, target)
        writer = KeyWriter(client_of, operation.writer_of, residency.served(self.scope), operation.progress)
        # Also tries the connection before the download.
        found, lagging = writer.first_existing(), list[str]()
        if not self.dry_run and not (found and self.existing == "refuse"):
            lagging = catch_up(nodes, target)
            found = found or writer.first_existing()
        if found is not None and self.existing == "refuse":
            raise BackupError(
                f"the cluster already has keys, such as {shown_key(found[1])} in database {found[0]}, so nothing was "
                "restored. Choose --existing keep (add the missing keys), overwrite (also write those that exist), or "
                "replace (also delete those that the backup lacks)"
            )
        config, whole = self.config, not self.scope.prefix and len(self.scope.databases) == DATABASES
        if config is None:
            config = whole and not is_source(target, [self.entry])
        keepers = regional_prefixes(nodes.settings()).values()
        result = Result(writer.counts)
        with rebuilt(download, self.entry, self.at_ms, operation.progress) as image, ExitStack() as registered:
            download.resumable = False  # a refusal leaves no plaintext behind
            if self.needs_region and self.scope.region not in {*image.regions, *keepers}:
                known = ", ".join(image.regions)
                raise BackupError(f"the backup has the regions {known}, so nothing was restored: check --from-region")
            unflushed = residency.unflushed(image, self.scope)
            result.unflushed = bool(unflushed) and any(key in unflushed for _, key, _ in writer.keys(image))
            rules = EffectiveRules(ClusterState(nodes.settings(), target.regions))
            covered = RestoreCoverage(image.coverage, rules, self.scope, in_place=is_source(target, [self.entry]))
            result.gaps, spared = covered.gaps, unflushed | covered.foreign
            orders = {*erasures_of(nodes), *recorded_erasures(download.repository, image)}
            writer.leave_out(image, orders, spared, covered.unknown)
            if not self.allow_empty and not writer.has_live_keys(image):
                raise BackupError(
                    f"the backup has no keys to restore as of {iso_time(self.at_ms)}: "
                    f"{'; '.join([*self._why_empty(image, writer), *covered.warnings])}. Nothing was changed: choose "
                    "another time from `everwrite backups list`, or add --allow-empty"
                )
            result.unrepaired = [*map(client_key, image.unrepaired(writer.keys(image)))]
            self._check_scopes(image, nodes, adds_settings=config)
            residency.check(image, self.scope, spared, keeps_rules=self.config is not False)
            if covered.gaps and covered.warnings:
                self.refuse("; ".join(covered.warnings))
            else:
                result.warnings += covered.warnings
            self._check_exact(image, result, lagging)
            capacity = Capacity(partial(_send, lambda each: sender_of(client_of(each))), result.warnings.append)
            if capacity.is_blind and not self.allow_eviction and _has_evicting_limit(nodes):
                raise BackupError(
                    "nothing was restored: the cluster may evict keys, and its maxmemory cannot be checked, because "
                    "the user may not run INFO. Give the user +info, or add --allow-eviction"
                )
            if shortage := capacity.shortage(writer.load(image, self.existing), allow_eviction=self.allow_eviction):
                raise BackupError(f"nothing was restored: {shortage}")
            indexes = IndexClient(partial(_send, operation.writer_of), is_everwrite=True)
            saved = newest_in(image.stores[0]).settings if config else {}
            regions = image.backup.regions, target.regions
            settings = plan_settings(saved, nodes.settings(), regions, has_keys=found is not None)
            for reason, pairs in settings.left_out.items():
                result.warnings.append(f"these settings are not restored, because {reason}: {' '.join(pairs)}")
            if self.dry_run:
                writer.preview(image, self.existing)
                result.indexes = add_indexes(image, self.scope, indexes, dry_run=True)
                return result
            registered.enter_context(operation.running())
            result.settings = add_settings(settings.first, nodes)
            self.started = download.resumable = True
            try:
                self._write(image, writer, capacity, target)
            except KeyboardInterrupt, EverwriteError:
                new = set[Order]()
                with suppress(EverwriteError):  # the first failure is the one to report
                    new = {*erasures_of(nodes)} - orders
                _check_not_erased(new, image, writer)
                raise
            # They belong to their database, as its keys do: a flush drops both.
            result.indexes = add_indexes(image, self.scope, indexes, dry_run=False)
            new = {*erasures_of(nodes)} - orders
            if writer.sketch_hashes and not is_source(target, [self.entry]):
                hashes = capacity.info(b"server").get("hyperloglog_hashes", "everwrite")
                texts = (mixing_warning(hashes, "restored", has_redis_hash=each) for each in writer.sketch_hashes)
                result.warnings += filter(None, texts)
            if config:
                run_retried(operation.writer_of(0), [(b"PING",)])  # the fence does not cover requests by HTTP
                # A whole cluster has only the backup's keys now, and a full cache gets its own limit back.
                result.settings = sorted([*result.settings, *add_settings(settings.limits, nodes, force=whole)])
                result.homes = add_homes(image, nodes, target, result.warnings.append)
                result.scripts = add_scripts(image, client_of(0), operation.writer_of(0))
                registered.close()  # the users may end this login
                result.users, result.users_kept = add_users(image, client_of(0))
            _check_not_erased(new, image, writer)
        return result

    def _write(self, image: Image, writer: KeyWriter, capacity: Capacity, target: Layout) -> None:
        if self.existing == "replace" and capacity.is_tight:
            writer.delete_others(image)  # they would take the room of restored keys
        writer.write(image, self.existing)
        if self.existing == "replace":
            writer.delete_others(image)
        if (exceeded := capacity.settle(self.scope.databases)) and not self.allow_eviction:
            raise BackupError(
                f"the cluster is still above its {exceeded.setting}, so it may evict keys: raise it, or accept that "
                "with --allow-eviction"
            )
        risen, is_sharded = capacity.look(), len(target.holdings.get(target.node, ())) < 1 << target.bits
        # Without evictions, a missing key is one that a client has deleted.
        suspects = [number for number in capacity.evicting(self.scope.databases) if number in risen or is_sharded]
        writer.counts.evicted = evicted = sum(writer.count_missing(image, number) for number in suspects)
        if evicted and not self.allow_eviction:
            raise BackupError(
                f"the cluster has evicted or deleted {plural(evicted, 'restored key')}: raise its maxmemory and repeat "
                "the restore with --existing keep, or accept that with --allow-eviction"
            )

    def _why_empty(self, image: Image, writer: KeyWriter) -> Iterator[str]:
        scope = self.scope

        def has_keys(number: int) -> bool:
            keys = image.keys_of(number, scope.region, scope.prefix)
            return any(not scope.leaves_out(number, client_key(key)) for _, key, _ in keys)

        if any(writer.keys(image)):
            yield "those that match have expired since"
        elif writer.counts.erased:
            yield "those that match have been erased since"
        else:
            yield "none matches" + " (--prefix and --key take no patterns)" * bool({*scope.prefix} & {*b"*?["})
        for number in range(DATABASES):
            if number not in scope.databases and has_keys(number):
                yield f"database {number} has some"
        yield from self._other_regions(image)

    def _other_regions(self, image: Image) -> Iterator[str]:
        others = [region for region in image.regions if region != self.scope.region]
        for number in self.scope.databases:
            if regions := [region for region in others if image.regional_scopes(number, region, self.scope.prefix)]:
                yield (
                    f"database {number} has regional keys, and the backup also has the keys of {', '.join(regions)}: "
                    "restore each region at one of its nodes, and name it with --from-region"
                )

    def _check_exact(self, image: Image, result: Result, lagging: list[str]) -> None:
        # A flush spares the regional keys of other regions.
        for text in () if self.scope.flushed_in else self._other_regions(image):
            (result.warnings.append if self.needs_region else self.refuse)(text)
        if mixed := result.unrepaired:
            self.refuse(
                f"the backup mixes a former home's late writes into {plural(len(mixed), 'key')}, such as "
                f"{shown_key(mixed[0])}: choose a time after their repair, or a backup of another region"
            )
        if lagging:
            self.refuse(f"writes of {', '.join(lagging)} that have not arrived yet will merge with the restored keys")

    def _check_scopes(self, image: Image, nodes: Nodes, *, adds_settings: bool) -> None:
        """Raise `BackupError` if one region's keys would be shared with all regions."""
        settings = nodes.settings()
        key_map = key_map_of(settings, self.scope.region)
        for number in self.scope.databases:
            for prefix in image.regional_scopes(number, self.scope.region, self.scope.prefix):
                what, path, others = f"database {number}", f"databases.{number}.scope", "databases with --database"
                if name := prefix.decode():
                    what, path, others = f"the prefix {name}", f"buckets.{name}.scope", "keys with --prefix"
                if not key_map.is_regional(number, prefix) and (path in settings or not adds_settings):
                    raise BackupError(
                        f"{what} is regional in the backup and global in the cluster, so nothing was restored: "
                        f"run `everwrite config set {path}=regional`, or choose other {others}"
                    )


def _has_evicting_limit(nodes: Nodes) -> bool:
    shared, own = limits_in(nodes.settings())
    return any(limit.size and limit.evicts for limit in (shared, *own.values()))


def _send(send_to: Callable[[int], Send], commands: Sequence[tuple[bytes, ...]], database: int | None) -> list[Any]:
    return run_retried(send_to(database or 0), commands, raises=False)


def _check_not_erased(orders: Collection[Order], image: Image, writer: KeyWriter) -> None:
    if erased_keys(orders, image.stores, writer.keys(image)):
        raise BackupError("an erasure began during the restore, which may have brought its keys back: erase them again")
