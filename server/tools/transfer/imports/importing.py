"""An import from start to end: from a file, or from a server by PSYNC or by scanning."""

import math
import os
import re
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from everwrite.errors import ConfigError, ConnectionLostError, ProtocolError, ServerError
from everwrite.server.commands.rdb.files import FileReader, check_file, write_file
from everwrite.server.commands.rdb.foreign_sketches import may_have_foreign
from everwrite.server.commands.rdb.values import Entry, RdbError
from everwrite.server.control.operations.transfer_records import Activity
from everwrite.server.services.backup.capacity import Capacity
from everwrite.server.tools.transfer.activity import file_activity, was_written
from everwrite.server.tools.transfer.checkpoint import Checkpoint, Position
from everwrite.server.tools.transfer.comparison import (
    ONLY_IN_TARGET,
    batches,
    differences,
    server_differences,
    verify_libraries,
)
from everwrite.server.tools.transfer.connection import Connection, Endpoint
from everwrite.server.tools.transfer.imports.import_limits import ImportLimits
from everwrite.server.tools.transfer.imports.inputs import open_input, open_reader, reading
from everwrite.server.tools.transfer.imports.overwrite_guard import OverwriteGuard
from everwrite.server.tools.transfer.imports.replica import PsyncRefused, ReplicaLink
from everwrite.server.tools.transfer.imports.source import FailedOver, Source
from everwrite.server.tools.transfer.indexes import IndexTransfer, check_aliases
from everwrite.server.tools.transfer.loader import Loader
from everwrite.server.tools.transfer.preflight import (
    check_distinct,
    check_no_export,
    check_readable,
    check_source,
    check_writable,
)
from everwrite.server.tools.transfer.registration import Registration
from everwrite.server.tools.transfer.report import Lag, Report
from everwrite.server.tools.transfer.scanner import Scanner
from everwrite.server.tools.transfer.scope import Scope
from everwrite.server.tools.transfer.source_coverage import await_coverage
from everwrite.util.quantities import plural

if TYPE_CHECKING:
    from everwrite.server.tools.transfer.imports.follower import Follower

__all__ = ["Options", "import_file", "import_server"]

# A cut-over needs the source to be without writes for this long.
QUIET_SECONDS = 1.0
_PASS_PAUSE_SECONDS: Final = 1.0
_UPKEEP_SECONDS: Final = 1.0
_WAIT_SECONDS: Final = 0.1
_SCANNING_INSTEAD: Final = "scanning instead, which gives no snapshot of one moment"


@dataclass
class Options:
    """The flags of a transfer. With `follow`, `on_following` is called after the first copy; `stop` ends it."""

    follow: bool = False
    scan: bool = False
    flush: bool = False
    verify: bool = False
    verify_only: bool = False
    stop: threading.Event = field(default_factory=threading.Event)
    on_following: Callable[[], None] = lambda: None
    dry_run: bool = False
    allow_eviction: bool = False
    overwrite: bool = False
    this_region_only: bool = False


def import_file(path: Path, to: Endpoint, options: Options, report: Report) -> None:
    """Import an RDB file, or an append-only file or its directory; see `open_input`.

    Raises FormatError, before it writes anything, if a file is truncated or damaged.
    """
    report.method = "file"
    with open_input(path, report, must_be_whole=options.flush) as file, Connection(to, report.notify) as connection:
        target = _checked_target(connection, options, report)
        if options.verify_only:
            _verify_file(file, target, True, report)
            return
        content = file_activity(file)
        with _guarded(target, _name_of(path), content.run_id, options, report) as (registration, guard):
            _check_files([file], target, guard, lambda: [content], options, report)
            if options.dry_run:
                return
            guard.begin(flush=options.flush)
            if options.flush:
                _flush(target, guard, report)
            exclusive = options.flush or _is_unused(target, report)
            _load_files([file], target, guard, exclusive, options, report)
            if options.verify:
                _verify_file(file, target, exclusive, report)
            registration.close([content] * report.ok)


def import_server(at: Endpoint, to: Endpoint, options: Options, report: Report) -> None:
    """Import from a running server or its whole Redis Cluster, or resume from the checkpoint of an earlier `follow`."""
    name = str(at)
    while True:
        try:
            _import_server(at, name, to, options, report)
            return
        except FailedOver as error:
            report.notify(f"{error}; continuing there")
            at, options = error.primary, replace(options, flush=options.flush and not report.has_flushed)


def _import_server(at: Endpoint, name: str, to: Endpoint, options: Options, report: Report) -> None:
    with (
        Connection(at, report.notify) as seed,
        Connection(to, report.notify) as ours,
        closing(Source(seed, report)) as source,
    ):
        for each in source.servers:
            check_source(each.connection, report, follow=options.follow and not options.scan)
            check_distinct(each.connection, ours, writes=not options.verify_only)
            if options.follow or options.flush:
                check_no_export(each.connection, ours)
            if options.verify or options.verify_only:
                check_readable(each)
        target = _checked_target(ours, options, report)
        scope = Scope(coverage=await_coverage(seed, report, report.refuse))
        if options.verify_only:
            _verify_server(source.keys, target, scope, True, report)
            return
        check_aliases(source.keys.connection, report)
        with _guarded(target, name, source.identity, options, report) as (registration, guard):
            steps = _ServerImport(source, target, scope, registration, guard, options, report)
            try:
                exclusive = steps.run()
            except ServerError:
                source.check_primaries()  # a former primary redirects
                raise
            if steps.needs_verification and not options.dry_run:
                _verify_server(source.keys, target, scope, exclusive, report)
            if steps.is_finished:
                registration.close(steps.copied * report.ok)


@contextmanager
def _guarded(
    target: Scanner, source: str, identity: str, options: Options, report: Report
) -> Iterator[tuple[Registration, OverwriteGuard]]:
    with Registration(target.connection.endpoint, "import", source, identity, report) as registration:
        _check_region(registration, target, report)
        capacity = Capacity(target.connection.pipeline, lambda _: None)
        evicting = capacity.evicting(capacity.limits)
        with closing(OverwriteGuard(target, registration, report, evicting, overwrite=options.overwrite)) as guard:
            yield registration, guard


def _name_of(path: Path) -> str:
    return os.fsencode(path.absolute()).decode(errors="backslashreplace")


def _check_region(registration: Registration, target: Scanner, report: Report) -> None:
    """Raise ConfigError if an import would continue, or be repeated, in a region that sees other keys."""
    earlier, survey = registration.earlier, registration.survey
    if earlier is None or survey is None or earlier.region == survey.region:
        return
    coverage = await_coverage(target.connection, Report(lambda _: None))
    if coverage is not None and not (coverage.scopes or coverage.residency):
        return
    text = f"{earlier.title} has written to {earlier.region}, whose regional keys {survey.region} does not have"
    if earlier.is_unfinished:
        raise ConfigError(
            f"{text}, so nothing was changed: name a node of {earlier.region}, or first run `everwrite operations "
            f"--cancel {earlier.id}`"
        )
    report.refuse(f"{text}: both regions would get them, so the jobs of a regional queue would run twice")


def _verify_file(file: BinaryIO, target: Scanner, exclusive: bool, report: Report) -> None:
    reader = open_reader(file, "verifying", report)
    _report_differences(differences(reader.entries(), target, report), exclusive, report)
    verify_libraries(reader.libraries, target, report)
    for text in sorted(reader.left_out):
        report.fall_short(text)


def _verify_server(source: Scanner, target: Scanner, scope: Scope, exclusive: bool, report: Report) -> None:
    total, report.verified = source.size(), 0
    report.begin("verifying", lambda: min(report.verified / total, 1) if total else None)
    _report_differences(server_differences(source, target, report, scope), exclusive, report)
    verify_libraries(source.libraries().values(), target, report)
    IndexTransfer(source.connection, [target.connection], report).verify()


def _checked_target(connection: Connection, options: Options, report: Report) -> Scanner:
    connection.needs_all_databases = options.flush or options.verify or options.verify_only
    target = Scanner(connection, report)
    if options.flush or options.follow or options.dry_run:
        check_writable(connection, report, all_keys=options.flush)
    if options.verify or options.verify_only:
        check_readable(target)
    if left_out := connection.residency_warning:
        report.warn(f"{left_out}; this import cannot list such keys, so it deletes none that the source lacks")
    return target


def _head_of(file: BinaryIO) -> FileReader:
    """A reader that has passed the functions and index definitions, which precede the keys."""
    reader = open_reader(file, "checking", Report(lambda _: None))
    next(reader.entries(), None)
    return reader


def _check_files(
    files: Sequence[BinaryIO],
    target: Scanner,
    guard: OverwriteGuard,
    activity: Callable[[], list[Activity]],
    options: Options,
    report: Report,
) -> None:
    """Decode files in advance as far as that is needed, and count for a dry run.

    Raises ConfigError if they exceed the target's capacity or would replace its keys, or if a flush would only delete.
    """

    def entries() -> Iterator[Entry]:
        return (entry for file in files for entry in open_reader(file, "checking", report).entries())

    size = sum(file.seek(0, os.SEEK_END) for file in files)
    ImportLimits(target.connection, report, options.allow_eviction).check(entries, size, flush=options.flush)
    keys, expired, now_ms = 0, 0, time.time() * 1000
    for entry in entries() if options.flush or options.dry_run or any(map(may_have_foreign, files)) else ():
        if not target.connection.has_database(entry.database):
            report.skip(entry, f"the target has no database {entry.database}")
        elif 0 < entry.expiry_ms <= now_ms:
            expired += 1
        else:
            keys += 1
    if options.flush and not keys and not _is_empty(target):
        raise ConfigError(
            "the source has no keys to import, so --flush would only empty the target; nothing was changed. If that "
            "is intended, run FLUSHALL on the target first"
        )
    heads = [*map(_head_of, files)]
    for text in sorted({text for head in heads for text in head.left_out}):
        report.refuse(text)
    libraries = {code for head in heads for code in head.libraries}
    guard.check_libraries(libraries, flush=options.flush)
    if options.flush:
        guard.check_start_over()
    else:
        guard.check_copy(entries, activity)
    if options.dry_run:
        report.keys, report.expired, report.functions = keys, expired, len(libraries)
        report.would_delete = sum(len(batch) for _, batch in target.key_batches()) if options.flush else 0


def _is_empty(target: Scanner) -> bool:
    return next(target.key_batches(), None) is None


def _flush(target: Scanner, guard: OverwriteGuard, report: Report, own_checkpoint: bytes = b"") -> None:
    report.begin("flushing")
    # Their imports would resume as if their keys were still there.
    for key in target.checkpoints() - {own_checkpoint}:
        target.connection.call(b"DEL", key, database=0)
    with guard.copying():
        target.delete_keys()
    report.has_flushed = True


def _is_unused(target: Scanner, report: Report, own_checkpoint: bytes = b"") -> bool:
    """Whether the target has no keys, and no other import is writing to it."""
    others = target.checkpoints() - {own_checkpoint}
    for key in sorted(others):
        report.warn(
            f"the target has {key.decode(errors='replace')}, the checkpoint of an unfinished import, which this one "
            "does not resume; if both write the same keys, or that one began with an empty target, it can change or "
            "delete this import's keys"
        )
    return not others and _is_empty(target)


def _load_files(
    files: Sequence[BinaryIO], target: Scanner, guard: OverwriteGuard, empty: bool, options: Options, report: Report
) -> list[FileReader]:
    readers, limits = list[FileReader](), ImportLimits(target.connection, report, options.allow_eviction)

    def read() -> Iterator[Iterator[Entry]]:
        for file in files:
            readers.append(open_reader(file, "loading", report))
            yield readers[-1].entries(dumps=not limits.evicting)

    # A region can forward the writes of keys that it does not list.
    empty = empty and not target.connection.residency_warning
    loader = Loader(target.connection, report, _head_of(files[0]), guard.note if options.follow else list)
    with guard.copying(noted=options.follow), limits.confirming(chain.from_iterable(read())) as entries:
        loader.load(entries, guard.check, empty=empty, checkpoints=len(target.checkpoints()) if empty else 0)
    for text in sorted({text for each in readers for text in each.left_out}):
        report.fall_short(text)
    libraries = dict.fromkeys(code for each in readers for code in each.libraries)
    loader.load_code(libraries, {code for each in readers for code in each.scripts})
    return readers


def _report_differences(found: Iterable[tuple[Entry, str]], exclusive: bool, report: Report) -> None:
    for entry, reason in found:
        report.only_in_target += reason == ONLY_IN_TARGET
        if exclusive or reason != ONLY_IN_TARGET:
            report.differ(entry, reason)


class _ServerImport:
    """The steps of `import_server` that write.

    Attributes:
        is_finished: Whether `run` has left nothing to resume.
        needs_verification: Whether it was asked for, or only a comparison can tell that all data has arrived.
        copied: The servers' counters at a time since which the target has got all of their changes.
    """

    def __init__(
        self,
        source: Source,
        target: Scanner,
        scope: Scope,
        registration: Registration,
        guard: OverwriteGuard,
        options: Options,
        report: Report,
    ) -> None:
        self._registration = registration
        self._guard = guard
        self.is_finished, self.needs_verification = False, options.verify
        self.copied, self._deletes = source.activity(), source.deletes()
        self._source, self._keys = source, source.keys
        self._scope = scope
        self._limits = ImportLimits(target.connection, report, options.allow_eviction)
        self._target = target
        self._options = options
        self._report = report
        self._loader = Loader(target.connection, report)
        self._indexes = IndexTransfer(source.keys.connection, [target.connection], report)
        self._checkpoint = Checkpoint(target.connection, registration.subject)
        self._earlier = None if options.flush else self._checkpoint.found
        self._resumable = self._earlier if self._earlier and self._earlier.layout == source.layout else None
        self._has_deleter = False

    def run(self) -> bool:
        """Returns whether the target holds only the source's keys."""
        if not (self.copied or self._options.follow or self._options.verify):
            self._report.refuse(
                "the source does not count its commands (INFO commandstats), so a client that still writes to it would "
                "go unnoticed: give its user +info, or add --verify"
            )
        with ExitStack() as stack:
            position = self._by_psync([stack.enter_context(self._link_to(each)) for each in self._source.servers])
        position = position or self._by_scan()
        if self._options.dry_run:
            return False
        self._source.check_settled()
        activity = self._source.activity()
        if self._options.follow:
            self._report.notify(
                f"stopped; the target keeps the checkpoint {self._checkpoint}. Run the same command"
                f"{' without --flush' * self._options.flush} to resume; leave out --follow to finish, before the "
                "application uses the target"
            )
        elif self._report.resumed and self._scope.is_behind:
            self._report.fail(
                "the cut-over is unfinished: repeat it when the source has the writes of all regions. To do without "
                f"them, {self._how_to_cancel()}"
            )
        elif self._report.resumed and (self._has_deleter or was_written(self.copied, activity)):
            self._report.fail(
                "the source is still being written, or has restarted, so the cut-over is unfinished: stop its writers "
                f"(CLIENT LIST shows them), and repeat the command. To do without their writes, "
                f"{self._how_to_cancel()}"
            )
        else:
            if was_written(self.copied, activity):
                self._report.fall_short(
                    "the source is still being written, and the target lacks its writes since the copy began: for a "
                    f"cut-over, stop the writers and repeat the command{' with --flush' * position.exclusive}"
                )
            elif not self._report.resumed and self._source.deletes() != self._deletes:
                # Verification tells deletes from expiry, but ignores the extra keys of a target that was in use.
                self.needs_verification = True
                if not position.exclusive:
                    self._report.fall_short(
                        "the replica has deleted or expired keys since the copy began: to tell which, name its "
                        "primary, or run the import with --follow first"
                    )
            self._checkpoint.remove()
            self.is_finished = True
        return position.exclusive

    def _link_to(self, server: Scanner) -> ReplicaLink:
        info = server.connection.server_info
        may_be_valkey = not info or "valkey_version" in info
        return ReplicaLink(server.connection.endpoint, self._report.notify, may_be_valkey=may_be_valkey)

    def _how_to_cancel(self) -> str:
        if name := self._registration.id:
            return f"run `everwrite operations --cancel {name}`"
        return f"delete the target's key {self._checkpoint}"

    def _catch_up(self, step: Callable[[], int]) -> None:
        """Apply the source's last changes. At a cut-over, also give a writer the time to show itself.

        `step` returns the number of changes that expiry cannot have caused, at least from its second call on.
        """
        self.copied, deletes, started = self._source.activity(), self._source.deletes(), time.monotonic()
        step()
        if self._options.follow or not self.copied:
            return
        time.sleep(max(started + QUIET_SECONDS - time.monotonic(), 0))
        # A replica's counters do not tell expiry from deletes, but the target's TTLs do.
        self._has_deleter = self._source.deletes() != deletes and step() > 0

    def _plan_copy(self, *, scans: bool) -> Position:
        """The position that a full copy begins at. Raises ConfigError if the target does not allow one."""
        options = self._options
        # Others may have written to the target since, so only the operator may decide to delete its keys.
        if self._earlier and not _is_empty(self._target):
            raise ConfigError(
                "an earlier import cannot be resumed, so the target may have keys that the source has deleted. Add "
                f"--flush to delete all keys of the target and start over, or delete its key {self._checkpoint}"
            )
        exclusive = options.flush or _is_unused(self._target, self._report, self._checkpoint.key)
        if scans and options.follow and not exclusive:
            raise ConfigError(
                "following by scans deletes the keys that the source lacks, so it needs one source and an empty "
                "target: add --flush to delete all keys of the target"
            )
        shards = [Position() for _ in self._source.servers[1:]]
        return Position(exclusive=exclusive, layout=self._source.layout, shards=shards)

    def _source_databases(self) -> list[int]:
        return [int(name[2:]) for each in self._source.servers for name in each.connection.info(b"keyspace")] or [0]

    def _report_evictions(self, position: Position) -> None:
        self._limits.report_evictions(self._source_databases)
        if not position.may_evict and (evicting := self._limits.evicting):
            position.may_evict = not {*evicting}.isdisjoint(self._source_databases())

    def _report_last_evictions(self, position: Position) -> None:
        self._limits.await_evictions({*self._source_databases()} & {*self._limits.evicting})
        self._report_evictions(position)
        # A node counts only its own evictions, and only since its start.
        self.needs_verification |= position.may_evict and not (self._options.follow or self._options.allow_eviction)

    def _begin_copy(self, position: Position) -> None:
        self._report_evictions(position)
        has_checkpoint = self._options.follow or self._checkpoint.found is not None
        self._guard.begin(flush=self._options.flush, checkpoint=str(self._checkpoint) * has_checkpoint)
        # Before the flush, so that no earlier position survives a part of it.
        if has_checkpoint:
            self._checkpoint.save(position)
        if self._options.flush:
            _flush(self._target, self._guard, self._report, self._checkpoint.key)

    def _copy_indexes(self, position: Position) -> None:
        if self._options.dry_run:
            self._indexes.rehearse()
        else:
            position.indexes = self._indexes.copy(position.indexes, exclusive=position.exclusive)

    def _resume(self, position: Position) -> None:
        self._report.resumed = True
        self._report.skipped = position.skipped
        if position.skipped:
            skipped = plural(position.skipped, "key or command", "keys or commands")
            self._report.warn(f"earlier runs of this import have skipped {skipped}")
        self._guard.check_lost_deletes()
        if self._options.dry_run:
            self._guard.warn_of_changes("the import stops before it changes one of them, unless you add --overwrite")
        else:
            self._guard.begin(flush=False, checkpoint=str(self._checkpoint))
            self._checkpoint.save(position)

    def _begin_following(self, lag: Lag) -> None:
        self._report.begin("following", lag=lag)
        self._report.notify("following the source; Ctrl-C catches up and stops, a second one stops at once")
        for each in self._target, *self._source.servers:
            each.connection.patience_seconds = math.inf
        self._options.on_following()

    def _request(self, link: ReplicaLink, server: Scanner, resumable: Position | None = None) -> bool | None:
        """Whether a server continues at a position; None if it does not serve PSYNC."""
        connection = server.connection
        self._report.begin("waiting for the source")
        for attempt in connection.attempts():
            try:
                return link.request(resumable.replication_id, resumable.applied) if resumable else link.request()
            except PsyncRefused as error:
                connection.failure = str(error)
                break
            except ConnectionLostError as error:
                connection.failure = str(error)
                # Some proxies answer PSYNC by closing the connection.
                if attempt >= 2 and not resumable and not re.search("LOADING|NOMASTERLINK|BUSY", str(error)):
                    break
        if resumable:
            raise ServerError(f"cannot resume: {connection.failure}")
        self._report.warn(f"{connection.failure}; {_SCANNING_INSTEAD}")
        return None

    def _by_psync(self, links: list[ReplicaLink]) -> Position | None:
        found, report, servers = self._resumable, self._report, self._source.servers
        if self._options.scan or (found and found.state == "scan"):
            return None
        report.method = "psync"
        if found and found.state == "psync" and all(map(self._request, links, servers, found.streams, strict=True)):
            for each in servers:
                check_readable(each, follow=True)
            self._resume(position := found)
            for link in links:
                link.start()
        elif copied := self._copy_snapshots(links):
            position = copied
        else:
            return None
        self._copy_indexes(position)
        if self._options.dry_run or not (self._options.follow or report.resumed):
            return position
        # The command table is slow to import.
        from everwrite.server.tools.transfer.imports.follower import Follower

        self._follow([
            Follower(link, server, self._target, self._checkpoint, position, stream, self._guard, self._indexes, report)
            for link, server, stream in zip(links, servers, position.streams, strict=True)
        ], position)  # fmt: skip
        return position

    def _follow(self, followers: list[Follower], position: Position) -> None:
        def lag() -> tuple[int | None, float]:
            sizes, seconds = zip(*(each.lag() for each in followers), strict=True)
            return None if None in sizes else sum(sizes), max(seconds)

        def catch_up() -> int:
            for each in followers:
                each.catch_up()
                each.live_deletes = each.live_deletes or 0
            return sum(each.live_deletes or 0 for each in followers)

        stop, is_busy = self._options.stop, False
        if self._options.follow:
            self._begin_following(lag)
        while self._options.follow and not stop.is_set():
            upkeep_at = time.monotonic() + _UPKEEP_SECONDS
            while time.monotonic() < upkeep_at and not stop.is_set():
                wait_seconds = 0 if is_busy else _WAIT_SECONDS / len(followers)
                is_busy = sum(each.advance(wait_seconds) for each in followers) > 0
            self._source.check_primaries()
            self._report_evictions(position)
        self._report.begin("catching up", lag=lag)
        self._catch_up(catch_up)
        self._report_last_evictions(position)
        position.skipped = self._report.skipped
        self._checkpoint.save(position)

    def _download(self, link: ReplicaLink, server: Scanner, file: BinaryIO) -> bool:
        """Returns False if the server cannot save a snapshot."""
        self._report.begin("downloading")
        try:
            link.download(file)
        except ConnectionLostError, ProtocolError:
            if server.connection.info(b"persistence").get("rdb_last_bgsave_status") != "err":
                raise
            self._report.warn(f"the source cannot save a snapshot; {_SCANNING_INSTEAD}")
            return False
        return True

    def _copy_snapshots(self, links: list[ReplicaLink]) -> Position | None:
        """Returns None, with the target unchanged, if a server has no snapshot that can be read."""
        options, report, servers = self._options, self._report, self._source.servers
        position, name = self._plan_copy(scans=False), f"the snapshot of {self._registration.subject}"
        with reading(name), ExitStack() as stack:
            files = [stack.enter_context(tempfile.TemporaryFile()) for _ in links]
            for link, server, stream, file in zip(links, servers, position.streams, files, strict=True):
                if self._request(link, server) is None:
                    return None
                if options.follow:
                    check_readable(server, follow=True)
                if not self._download(link, server, file):
                    return None
                stream.applied = stream.sent = link.received
                stream.replication_id = link.replication_id
                if options.follow and not options.dry_run:
                    link.start()
                else:
                    link.close()
            try:
                for file in files:
                    check_file(file)
                _check_files(files, self._target, self._guard, self._source.activity, options, report)
            except RdbError as error:
                report.warn(f"{name}: {error}; {_SCANNING_INSTEAD}")
                return None
            if options.dry_run:
                return position
            self._source.check_settled()
            self._begin_copy(position)
            readers = _load_files(files, self._target, self._guard, position.exclusive, options, report)
        position.state = "psync"
        for stream, reader in zip(position.streams, readers, strict=True):
            stream.database = max(int(reader.auxiliary.get(b"repl-stream-db", 0)), 0)
        if options.follow:
            position.skipped = report.skipped
            self._checkpoint.save(position)
        return position

    def _copy_by_scan(self, position: Position) -> None:
        source, options, report = self._keys, self._options, self._report
        total = source.size()
        source.skip_foreign_sketches()
        if not (options.flush or options.dry_run):
            report.begin("checking")
            self._limits.check(source.entries, source.size_bytes(), flush=False)
            self._guard.check_libraries(source.libraries().values())
            self._guard.check_copy(source.entries, self._source.activity)
            self._begin_copy(position)
            report.begin("scanning", lambda: min(report.keys / total, 1) if total else None)
            loader = Loader(self._target.connection, report, written=self._guard.note if options.follow else list)
            with self._limits.confirming(source.entries()) as entries, self._guard.copying(noted=options.follow):
                loader.load(entries, self._guard.check)
            loader.load_code(source.libraries().values())
            return
        # All keys are read before the first one is deleted.
        with reading(f"the copy of {source.connection.endpoint}"), tempfile.TemporaryFile() as file:
            report.begin("scanning")
            write_file(file, source.libraries().values(), source.entries())
            _check_files([file], self._target, self._guard, self._source.activity, options, report)
            if not options.dry_run:
                self._begin_copy(position)
                _load_files([file], self._target, self._guard, False, options, report)

    def _by_scan(self) -> Position:
        found, options, report = self._resumable, self._options, self._report
        for each in self._source.servers:
            check_readable(each)
        report.method = "scan"
        started = time.time()
        if found and found.state != "loading" and found.exclusive:
            found.state, found.skipped = "scan", 0
            self._resume(position := found)
        else:
            self._copy_by_scan(position := self._plan_copy(scans=True))
            position.state = "scan"
        self._copy_indexes(position)
        if options.dry_run or not (options.follow or report.resumed):
            return position

        def lag() -> tuple[None, float]:
            # The target has all changes from before the start of the last complete pass.
            return None, time.time() - started

        def catch_up() -> int:
            before = report.recopied
            self._repair(position)
            return report.recopied - before

        if options.follow:
            self._checkpoint.save(position)
            self._begin_following(lag)
            while not options.stop.wait(_PASS_PAUSE_SECONDS):
                started = self._repair(position)
        report.begin("catching up", lag=lag)
        self._catch_up(catch_up)
        self._report_last_evictions(position)
        return position

    def _repair(self, position: Position) -> float:
        """One pass that makes the target equal to the source. Returns when it began, in Unix seconds."""
        started = time.time()
        self._source.check_settled()
        if self._scope.coverage:
            self._scope = self._scope._replace(coverage=await_coverage(self._keys.connection, self._report))
        self._report.verified = 0
        found = differences(self._keys.entries(), self._target, self._report, self._scope)
        self._take_checkpoint(position)
        changed = batches(each._replace(value=None) if why == ONLY_IN_TARGET else each for each, why in found)
        for database, batch in changed:
            if absent := [key for key, entry in batch.items() if entry.value is None]:
                batch = {key: entry for key, entry in batch.items() if entry.value is not None}
                batch |= {entry.key: entry for entry in self._read_again(database, absent)}
            self._take_checkpoint(position)
            deleted = {(database, key) for key, entry in batch.items() if entry.value is None}
            rest = ((number, [*keys]) for number, keys in changed)
            with self._guard.writing([(database, key) for key in batch], deleted=deleted, later=rest):
                self._loader.replace(batch.values())
            self._report.recopied += len(batch)
        self._report_evictions(position)
        wanted, present = self._keys.libraries(), self._target.libraries()
        if wanted != present:
            self._guard.check_libraries(wanted.values())
            self._loader.load_code(wanted.values())
        self._copy_indexes(position)
        self._checkpoint.save(position)
        return started

    def _take_checkpoint(self, position: Position) -> None:
        position.applied += 1  # so that the save notices another process
        self._checkpoint.save(position)

    def _read_again(self, database: int, keys: list[bytes]) -> list[Entry]:
        """The entries of keys that a scan has not listed. Only a direct read is reason enough to delete one."""
        for each in self._source.servers:
            connection = each.connection
            if connection.info(b"server").get("run_id") != connection.server_info.get("run_id") and _is_empty(each):
                raise ServerError(
                    f"{connection.endpoint} has restarted or failed over without any keys, so the target was left as "
                    "it is. Running the import again deletes the target's keys too"
                )
        self._source.check_settled()
        keys = [key for key in keys if self._scope.has(database, key)]
        if database not in self._keys.connection.databases:
            return [Entry(database, key, None) for key in keys]
        return self._keys.read(database, keys)
