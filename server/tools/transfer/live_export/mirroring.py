"""An export to a running Redis from start to end: the checks, following, and the cut-over."""

import math
import sqlite3
import time
from contextlib import closing, suppress
from functools import partial
from itertools import chain
from typing import Final
from weakref import WeakKeyDictionary

from everwrite.crdt.database_keys import DATABASES
from everwrite.errors import ConnectionLostError, ServerError, StorageError
from everwrite.server.commands.rdb import hyperloglog
from everwrite.server.commands.rdb.values import Entry
from everwrite.server.commands.types.form_table import commands_of, event_name_of, type_of
from everwrite.server.commands.types.hashes.form import NO_FIELD_TTLS
from everwrite.server.common.placement.residency import left_out
from everwrite.server.control.operations.transfer_records import Activity
from everwrite.server.tools.transfer.all_regions import AllRegions
from everwrite.server.tools.transfer.checkpoint import EXPORT_CHECKPOINT
from everwrite.server.tools.transfer.comparison import ONLY_IN_TARGET, difference, server_differences, verify_libraries
from everwrite.server.tools.transfer.connection import Connection, Endpoint
from everwrite.server.tools.transfer.imports import importing
from everwrite.server.tools.transfer.imports.importing import Options
from everwrite.server.tools.transfer.indexes import IndexTransfer
from everwrite.server.tools.transfer.key_set import KeySet
from everwrite.server.tools.transfer.live_export.mirror import Mirror
from everwrite.server.tools.transfer.live_export.mirror_cluster import ClusterTarget
from everwrite.server.tools.transfer.live_export.mirror_feed import feed_key
from everwrite.server.tools.transfer.live_export.mirror_index import MirrorIndex
from everwrite.server.tools.transfer.live_export.mirror_target import MirrorPosition, MirrorTarget
from everwrite.server.tools.transfer.loader import Loader
from everwrite.server.tools.transfer.preflight import (
    check_distinct,
    check_mirror_target,
    check_no_import,
    check_readable,
)
from everwrite.server.tools.transfer.redis_cluster import hides_shards
from everwrite.server.tools.transfer.registration import Registration
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner
from everwrite.server.tools.transfer.scope import Scope
from everwrite.server.tools.transfer.source_coverage import await_coverage
from everwrite.util.quantities import plural

__all__ = ["export_server"]

_WAIT_MS: Final = 200
# Writes of this long share a transaction, which spares both servers round trips.
_LINGER_SECONDS: Final = 0.01
# Each transaction repeats the entries that overtook another region's, so it should also have many new ones.
_REWOUND_LINGER_SECONDS: Final = 0.25
_UPKEEP_SECONDS: Final = 2.0
# No keys are copied during a poll of the indexes, and FT.INFO waits for an index that is being built. So the pause
# after a poll is a multiple of its duration.
_INDEX_PAUSE_FACTOR: Final = 50
_INDEX_PAUSE_SECONDS_MAX: Final = 60.0
# The same holds for a comparison of the other regions' keys, which the feed does not have.
_REGIONS_PAUSE_FACTOR: Final = 10
_RECOPIED_MAX: Final = 10_000


def export_server(source: Endpoint, to: Endpoint, options: Options, report: Report) -> None:
    """Make the Redis at `to` equal to the source's region, or resume from the checkpoint that it has.

    Without `options.follow`, the checkpoint is removed unless keys differ or the source lags behind a region.
    Both are failures.
    """
    report.method = "feed"
    with Connection(source, report.notify) as ours, Connection(to, report.notify) as theirs:
        check_distinct(ours, theirs, writes=not options.verify_only)
        target_type = ClusterTarget if theirs.in_cluster_mode or hides_shards(theirs) else MirrorTarget
        with (
            closing(target_type(theirs, overwrite=options.overwrite)) as target,
            closing(AllRegions(ours, report)) as keys,
        ):
            export = _ServerExport(keys, target, options, report)
            if options.verify_only:
                export.verify(export.survey())
                IndexTransfer(ours, target.servers(), report).verify()
                return
            identity = theirs.server_info.get("run_id", "")
            with Registration(ours.endpoint, "export", str(to), identity, report) as registration:
                try:
                    with closing(MirrorIndex()) as index:
                        is_finished = export.run(index, registration)
                except sqlite3.Error as error:
                    raise StorageError(f"the temporary index: {error}; set TMPDIR to a directory with space") from None
                finally:
                    export.mark()
                if options.verify:
                    IndexTransfer(ours, target.servers(), report).verify()
                if is_finished:
                    registration.close(registration.progress.peers)


class _ServerExport:
    def __init__(self, source: AllRegions, target: MirrorTarget, options: Options, report: Report) -> None:
        self._source, self._target, self._options, self._report = source, target, options, report
        self._copy = target.scanner(report)
        # The libraries that each server of the target has got, and its process at the time.
        self._copied = WeakKeyDictionary[Connection, tuple[dict[bytes, bytes], int]]()
        self._indexes: IndexTransfer | None = None
        self._indexes_due = self._regions_due = 0.0
        self._has_all_regions = True
        self._registration: Registration | None = None
        for each in source, *self._copy.servers():
            check_readable(each)

    def survey(self) -> Scope:
        """Refuse to leave keys out, and find those of the other regions."""
        report = self._report
        if (coverage := await_coverage(self._source.connection, report, is_export=True)) is None:
            return Scope()
        if restricted := left_out(coverage.residency, coverage.region):
            report.refuse(restricted)
        if not self._options.this_region_only:
            self._has_all_regions = self._source.add_others(coverage, self._target.databases, report.refuse)
        return Scope(coverage=coverage)

    def run(self, index: MirrorIndex, registration: Registration) -> bool:
        """Returns whether the export has ended, and left no checkpoint."""
        options, report, checkpoints = self._options, self._report, f"the key {EXPORT_CHECKPOINT.decode()}"
        self._registration = registration
        for server in self._target.servers():
            check_mirror_target(server)
        if self._target.connection.in_cluster_mode:
            checkpoints = f"the keys {EXPORT_CHECKPOINT.decode()}*"
            report.warn("the target is in cluster mode, so a transaction stays atomic only within each hash slot")
        elif isinstance(self._target, ClusterTarget):
            report.warn("the target has shards behind a proxy, so a transaction stays atomic only within each key")
        # Once the target has the checkpoint, it is the import that refuses to form a loop.
        if options.flush or self._target.ask(0, [(b"EXISTS", EXPORT_CHECKPOINT)]) != [1]:
            check_no_import(self._source)
            self._source.skip_foreign_sketches()
        self.survey()
        mirror = Mirror(Scanner(self._source.connection, report), self._target, index, report)
        if not self._target.watch.probe and "everwrite_version" not in self._target.connection.server_info:
            report.warn("the target does not count its commands, so the export cannot notice another writer there")
        left = registration.earlier.progress.peers if registration.earlier else []
        mirror.start(
            flush=options.flush,
            left={each.run_id: each.writes for each in left},
            begin=partial(registration.begin, self._source.connection),
        )
        earlier_skipped = mirror.position.skipped
        if options.follow:
            self._follow(mirror)
            mirror.await_source()
        self._catch_up(mirror)
        if options.follow:
            self._follow_other_regions(mirror)
        else:
            report.keys += self._copy_other_regions(mirror)
        writes, caught_up_at = mirror.writes, time.monotonic()
        differing = self.verify(mirror.scope) if options.verify else []
        is_live = not options.follow and self._is_still_written(mirror, writes, caught_up_at)
        if earlier_skipped and not options.verify:
            report.skip(None, f"an earlier run has skipped {plural(earlier_skipped, 'key')}; --verify names them")
        if mirror.scope.is_behind and not options.follow:
            report.fail(
                "the cut-over is unfinished: repeat it when the source has the writes of all regions. To do without "
                f"them, delete {checkpoints} in the target"
            )
        if options.follow or report.different or mirror.scope.is_behind or is_live:
            mirror.stop(key for key in differing if key[0] not in mirror.position.moved)
            report.notify(
                f"the target keeps its checkpoint in {checkpoints}. Run the same command"
                f"{' without --flush' * options.flush} to resume. To cut over, stop the writers and run it "
                "without --follow"
            )
            return False
        mirror.finish()
        return True

    def mark(self) -> None:
        """Have the cluster remember the target's counts, which outlive the checkpoint."""
        if self._registration:
            self._registration.progress.peers = [Activity(*each) for each in self._target.watch.expected.items()]

    def _copy_other_regions(self, mirror: Mirror) -> int:
        """Bring the copies of their regional keys up to date, and return how many have changed."""
        source, changed = self._source, 0
        # These may be the only copies of a lost region's keys.
        if not self._has_all_regions and not {*mirror.position.moved} <= source.moved.keys():
            return 0
        given_up = [number for number in mirror.position.moved if number not in source.moved]
        for database, keys in chain(self._copy.key_batches(given_up), source.key_batches(given_up)):
            mirror.restate(feed_key(database, key) for key in keys)
        mirror.position.moved = moved = sorted(source.moved)
        with KeySet() as seen:
            for database, listed in chain(source.key_batches(moved), self._copy.key_batches(moved)):
                keys, commands = seen.add_new(database, listed), {}
                for entry, copy in zip(source.read(database, keys), self._copy.read(database, keys), strict=True):
                    key, value = entry.key, entry.value
                    if (value is None or self._holds(entry)) and difference(entry, copy, int(time.time() * 1000)):
                        written = [] if value is None else commands_of(key, value, entry.expiry_ms)
                        commands[feed_key(database, key)] = [(b"UNLINK", key), *written]
                if commands:
                    mirror.write_aside(commands)
                changed += len(commands)
        return changed

    def _follow_other_regions(self, mirror: Mirror) -> None:
        """A region that cannot be read must not stop the export."""
        report, coverage, started = self._report, mirror.scope.coverage, time.monotonic()
        try:
            if coverage and not self._options.this_region_only:
                self._has_all_regions = self._source.add_others(coverage, self._target.databases, report.warn)
            report.recopied += self._copy_other_regions(mirror)
        except (ConnectionLostError, ServerError) as error:
            report.warn(f"the copies of other regions' keys are stale until they can be read again: {error}")
        for text in report.moves():
            report.warn(text)
        self._regions_due = time.monotonic() + (time.monotonic() - started) * _REGIONS_PAUSE_FACTOR

    def _is_still_written(self, mirror: Mirror, writes: int, caught_up_at: float) -> bool:
        """Whether the cut-over has to be repeated."""
        report = self._report
        if report.resumed:
            time.sleep(max(caught_up_at + importing.QUIET_SECONDS - time.monotonic(), 0))
        while not mirror.advance():
            pass
        if mirror.writes == writes and not self._copy_other_regions(mirror):
            return False
        text = "the cluster is still being written: stop the writers in all regions, and repeat the command"
        (report.fail if report.resumed else report.fall_short)(text)
        return report.resumed or not report.ok

    def _follow(self, mirror: Mirror) -> None:
        source, target, stop = self._source.connection, self._target.connection, self._options.stop
        patience_seconds = source.patience_seconds
        source.patience_seconds = target.patience_seconds = math.inf
        self._catch_up(mirror)
        self._follow_other_regions(mirror)
        self._options.on_following()
        self._report.notify("following the source; Ctrl-C catches up and stops, a second one stops at once")
        while not stop.is_set():
            upkeep_at = time.monotonic() + _UPKEEP_SECONDS
            while time.monotonic() < upkeep_at and not stop.is_set():
                if mirror.advance(_WAIT_MS):
                    stop.wait(_REWOUND_LINGER_SECONDS if mirror.has_rewound else _LINGER_SECONDS)
            # The next transaction finds the new primary.
            with suppress(ConnectionLostError):
                self._upkeep(mirror.position, periodic=True)
            if time.monotonic() >= self._regions_due:
                self._follow_other_regions(mirror)
        source.patience_seconds = target.patience_seconds = patience_seconds

    def _catch_up(self, mirror: Mirror) -> None:
        for _ in self._target.connection.attempts():
            while not mirror.advance():
                pass
            try:
                self._upkeep(mirror.position)
                return
            except ConnectionLostError as error:
                self._target.connection.failure = str(error)

    def _upkeep(self, position: MirrorPosition, *, periodic: bool = False) -> None:
        """Copy the functions and indexes, which are not in the feed, and notice evictions."""
        self.mark()
        wanted = self._source.libraries()
        for copy in self._copy.servers():
            target = copy.connection
            if self._copied.get(target) == (state := (wanted, target.process())):
                continue
            extra = copy.libraries().keys() - wanted.keys()
            for name in sorted(extra.difference(position.libraries)):
                self._report.warn(f"the target keeps the function library {name.decode()}, which the source lacks")
            for name in extra.intersection(position.libraries):
                target.check_permission(target.pipeline([(b"FUNCTION", b"DELETE", name)])[0])
            Loader(target, self._report).load_code(wanted.values())
            self._copied[target] = state
            self._indexes = None  # a new process may lack them too
        position.libraries = sorted(wanted)
        self._copy_indexes(position, periodic=periodic)
        before, position.evicted = position.evicted, self._target.count_evictions()
        # A lower count has started again from zero.
        if position.evicted not in (0, before):
            self._report.skip(None, "the target has evicted keys: raise its maxmemory, and start over with --flush")

    def _copy_indexes(self, position: MirrorPosition, *, periodic: bool) -> None:
        servers, started = [*self._target.servers()], time.monotonic()
        if self._indexes is None or self._indexes.targets != servers:
            self._indexes = IndexTransfer(self._source.connection, servers, self._report)
        elif periodic and started < self._indexes_due:
            return
        position.indexes = self._indexes.copy(position.indexes, exclusive=True, only_changes=periodic)
        if periodic:
            now = time.monotonic()
            self._indexes_due = now + min((now - started) * _INDEX_PAUSE_FACTOR, _INDEX_PAUSE_SECONDS_MAX)

    def verify(self, scope: Scope) -> list[bytes]:
        """Compare both sides, and return keys that differ."""
        report, total, differing = self._report, self._source.size(), list[bytes]()
        report.begin("verifying", lambda: min(report.verified / total, 1) if total else None)
        for entry, reason in server_differences(self._source, self._copy, report, scope, self._holds):
            report.only_in_target += reason == ONLY_IN_TARGET
            report.differ(entry, reason)
            if len(differing) < _RECOPIED_MAX and entry.database < DATABASES:
                differing.append(feed_key(entry.database, entry.key))
        verify_libraries(self._source.libraries().values(), self._copy, report)
        return differing

    def _holds(self, entry: Entry) -> bool:
        """Whether the target can hold a key of the source. Removes the field TTLs that it cannot."""
        value = entry.value
        if refusal := self._target.refusal(entry.database, event_name_of(type_of(value))):
            self._report.skip(entry, refusal)
        elif (ttls := type_of(value).field_ttls(value)) and not self._target.connection.has_field_ttls:
            self._report.skip(entry, NO_FIELD_TTLS)
            ttls.clear()
        elif isinstance(value, bytes) and not hyperloglog.has_redis_hash(value):
            self._report.warn("some HyperLogLogs have the hash function of release 0.4: Redis counts their items again")
        return not refusal
