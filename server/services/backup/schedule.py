"""Runs backups: once, or periodically with log archiving in between."""

import math
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from everwrite.errors import AuthenticationError, BackupError, CorruptionError, EverwriteError
from everwrite.server.services.backup.archiving import Discontinuity, LogCopier
from everwrite.server.services.backup.capture import Capture, configured_coverage
from everwrite.server.services.backup.image import verify
from everwrite.server.services.backup.locks import Lock, locked
from everwrite.server.services.backup.nodes import Nodes
from everwrite.server.services.backup.repository import Archive, Backup, Entry, Repository
from everwrite.server.services.backup.retention import Retention, prune
from everwrite.server.services.backup.snapshots import Snapshots
from everwrite.util.backoff import Backoff

__all__ = ["BackupPlan", "Health", "Observer", "Outcome", "back_up", "keep_backing_up", "preview_retention"]

BACKOFF: Final = Backoff(5.0, 300.0)
# After so long without progress, a new backup moves the archive to nodes that answer.
STALLED_SECONDS: Final = 30.0
# A round of the archiver, or a backup, that takes longer counts as hung. A backup also has its whole interval.
ROUND_SECONDS_MAX: Final = 60.0
BACKUP_SECONDS_MAX: Final = 3600.0
# Only a backup that is needed this soon after the start begins from earlier snapshots.
EARLIER_SECONDS_MAX: Final = 120.0
# While the logs stand still, the pauses between two archive records double up to this.
IDLE_RECORD_MS_MAX: Final = 60_000


@dataclass(frozen=True)
class BackupPlan:
    """How to back up. `archive_seconds` is the interval of log archiving, or None without it."""

    bytes_per_second: int = 0
    full: bool = False
    verify: bool = False
    scratch: Path | None = None
    retention: Retention | None = None
    every_seconds: float = math.inf
    archive_seconds: float | None = None


class Outcome(NamedTuple):
    """A completed backup, the bytes that it added, its keys if it was verified, and the ids of the pruned backups.

    `failure` says that it is incomplete, or that the retention was not applied.
    """

    backup: Backup
    stored_bytes: int
    keys: int | None
    pruned: list[str]
    failure: str = ""


class Health:
    """Tells another thread whether a schedule works. `failure` is that of its last backup."""

    def __init__(self) -> None:
        self.failure = ""
        self._due_at: dict[str, float] = {}

    def expect(self, work: str, seconds: float) -> None:
        """Note that some work is hung unless this is called again in time."""
        self._due_at = self._due_at | {work: time.monotonic() + seconds}

    def problem(self) -> str:
        """What is wrong; empty if nothing is."""
        hung = (f"{work} makes no progress" for work, due_at in self._due_at.items() if due_at < time.monotonic())
        return self.failure or next(hung, "")


class Observer(Protocol):
    """Reports to the operator. `warning` is also called from the archiver's thread."""

    def progress(self, activity: str, done: int, total: int, /) -> None: ...
    def warning(self, text: str, /) -> None: ...
    def backed_up(self, outcome: Outcome, /) -> None: ...


def back_up(nodes: Nodes, repository: Repository, plan: BackupPlan, observer: Observer) -> Outcome:
    """Take one backup, verify it if the plan says so, and then apply the retention. Raises an `EverwriteError`."""
    layout = nodes.layout()
    repository.prepare(layout.cluster)
    with locked(repository, layout.region) as lock:
        return _back_up(nodes, repository, lock, plan, observer, None, full=plan.full)


def preview_retention(nodes: Nodes, repository: Repository, retention: Retention | None) -> list[str]:
    """The ids of the backups that one taken now would displace, at most. Writes nothing; raises an `EverwriteError`."""
    layout = nodes.layout()
    if not repository.check(layout.cluster) or retention is None:
        return []
    coverage = configured_coverage(nodes, layout, {})
    new = Backup(
        layout.cluster, layout.region, layout.regions, layout.bits, int(time.time() * 1000), [], [], coverage=coverage
    )
    entries = repository.catalog().entries
    kept = {entry.backup.id for entry in retention.kept([*entries, Entry(new, Archive.of(new))])}
    return [entry.backup.id for entry in entries if entry.backup.id not in kept]


def keep_backing_up(
    nodes: Nodes,
    repository: Repository,
    plan: BackupPlan,
    observer: Observer,
    stop: threading.Event,
    health: Health | None = None,
    earlier: Snapshots | None = None,
) -> None:
    """Follow the plan until `stop` is set or an exception interrupts it, and continue where an earlier call ended.

    Raises an `EverwriteError` if it cannot start. Later failures are reported and retried. A backup from `earlier`
    snapshots makes the time before the call restorable.
    """
    health, started = health or Health(), time.monotonic()
    health.expect("the backup", ROUND_SECONDS_MAX)
    layout = nodes.layout()
    repository.prepare(layout.cluster)
    with locked(repository, layout.region) as lock:
        entries = [] if plan.full else repository.catalog(newest_of=layout.region).entries
        due_at = (
            entries[0].backup.cut_ms / 1000 + plan.every_seconds
            if entries and not entries[0].backup.is_unfilled
            else 0.0
        )
        archiver = None if plan.archive_seconds is None else _Archiver(nodes, repository, observer, entries)
        full, retry_at, retries, last_failure = plan.full, 0.0, 0, ""
        try:
            if archiver is not None:
                archiver.start(plan.archive_seconds or 0, health)
            while not stop.is_set():
                now = time.time()
                health.expect("the backup", max(plan.every_seconds, BACKUP_SECONDS_MAX))
                if time.monotonic() < retry_at or (now < due_at and not (archiver and archiver.needs_backup())):
                    stop.wait(0.1)
                    continue
                try:
                    repository.prepare(nodes.layout().cluster)
                    held, earlier = earlier if time.monotonic() < started + EARLIER_SECONDS_MAX else None, None
                    taken = _back_up(nodes, repository, lock, plan, observer, archiver, full=full, earlier=held)
                    interval = min(plan.every_seconds, BACKOFF.longest if taken.backup.is_unfilled else math.inf)
                    # The lock of a killed command keeps only one backup from pruning.
                    health.failure = taken.failure if taken.backup.is_unfilled or last_failure else ""
                    last_failure = taken.failure
                    due_at, full, retries = now + interval, False, 0
                    retry_at = time.monotonic() + min(BACKOFF.first, plan.every_seconds) / 5
                except EverwriteError as error:
                    if isinstance(error, AuthenticationError) and not due_at:
                        raise
                    # Another incremental backup would share the damaged object.
                    full |= isinstance(error, CorruptionError)
                    health.failure = str(error)
                    pause = BACKOFF.delay(retries)
                    observer.warning(f"the backup failed, and is retried in {pause:g} s: {error}")
                    retry_at, retries = time.monotonic() + pause, retries + 1
        finally:
            repository.destination.stop_retrying()
            if archiver is not None:
                archiver.stop()


def _back_up(
    nodes: Nodes,
    repository: Repository,
    lock: Lock,
    plan: BackupPlan,
    observer: Observer,
    archiver: _Archiver | None,
    *,
    full: bool,
    earlier: Snapshots | None = None,
) -> Outcome:
    capture = Capture(nodes, repository, bytes_per_second=plan.bytes_per_second, full=full, progress=observer.progress)
    try:
        backup = capture.run(archiver.follow, earlier) if archiver else capture.run()
    except BaseException:
        if archiver is not None:
            archiver.abandon_pending()
        raise
    if archiver is not None:
        archiver.promote_pending()
    for text in backup.coverage.warnings() if backup.coverage else ():
        observer.warning(f"backup {backup.id}: {text}")
    keys = (
        verify(repository, Entry(backup, Archive.of(backup)), plan.scratch, observer.progress).keys
        if plan.verify
        else None
    )
    pruned = []
    failure = f"backup {backup.id} is incomplete: take another once the bootstrap has ended" * backup.is_unfilled
    if retention := plan.retention:
        # After earlier snapshots, this backup may not be the one with the latest cut.
        own = Entry(backup, Archive.of(backup))
        try:
            pruned = prune(repository, lock, lambda entries: [*retention.kept(entries, observer.warning), own])
        except EverwriteError as error:
            failure = failure or f"backup {backup.id} is complete, but the retention was not applied: {error}"
    outcome = Outcome(backup, capture.stored_bytes, keys, pruned, failure)
    observer.backed_up(outcome)
    if failure and plan.every_seconds == math.inf:
        raise BackupError(failure)
    if failure:
        observer.warning(failure)
    return outcome


@dataclass
class _Chain:
    backup: Backup
    archive: Archive
    advanced_at: float
    ended: bool = False
    failure: str = ""
    # The `until_ms` of the stored record, and of the last record that differed in more than that.
    recorded_ms: int = 0
    changed_ms: int = 0


class _Archiver:
    """A thread that archives the log after the latest backup, and after the pending one whose tables are being copied.

    So the restorable periods of successive backups overlap.
    """

    def __init__(self, nodes: Nodes, repository: Repository, observer: Observer, resumed: list[Entry]) -> None:
        self._copier, self._repository, self._observer = LogCopier(nodes, repository), repository, observer
        self._current = _Chain(*resumed[0], time.monotonic()) if resumed else None
        self._pending: _Chain | None = None
        self._round = threading.Lock()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self, interval_seconds: float, health: Health) -> None:
        def run() -> None:
            while not self._stopping.is_set():
                health.expect("the log archive", interval_seconds + ROUND_SECONDS_MAX)
                self._advance_all()
                self._stopping.wait(interval_seconds)
            self._advance_all(final=True)

        self._thread = threading.Thread(target=run, name="backup-archiver", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()

    def needs_backup(self) -> bool:
        if self._thread is not None and not self._thread.is_alive():
            raise RuntimeError("the log archiver has crashed")
        chain = self._current
        if chain is None or chain.ended:
            return True
        return bool(chain.failure) and time.monotonic() > chain.advanced_at + STALLED_SECONDS

    def follow(self, backup: Backup) -> None:
        self._pending = _Chain(backup, Archive.of(backup), time.monotonic())

    def abandon_pending(self) -> None:
        self._pending = None

    def promote_pending(self) -> None:
        with self._round:
            if self._current is not None and not self._current.failure:
                self._advance(self._current, final=True)
            self._current, self._pending = self._pending, None

    def _advance_all(self, *, final: bool = False) -> None:
        with self._round:
            for chain in filter(None, (self._current, self._pending)):
                self._advance(chain, final=final)

    def _record(self, chain: _Chain, archive: Archive, *, final: bool) -> None:
        changed = not chain.recorded_ms or replace(archive, until_ms=0) != replace(chain.archive, until_ms=0)
        pause_ms = 0 if final else min(chain.recorded_ms - chain.changed_ms, IDLE_RECORD_MS_MAX)
        if changed or archive.until_ms > chain.recorded_ms + pause_ms:
            self._repository.write_record(f"archive/{chain.backup.id}", archive)
            chain.recorded_ms, chain.changed_ms = archive.until_ms, archive.until_ms if changed else chain.changed_ms

    def _advance(self, chain: _Chain, *, final: bool) -> None:
        if chain.ended:
            return
        try:
            try:
                archive = self._copier.advance(chain.backup, chain.archive)
            except EverwriteError:
                self._record(chain, chain.archive, final=True)  # the idle time up to the failure
                raise
            self._record(chain, archive, final=final)
        except Discontinuity as error:
            chain.ended = True
            self._observer.warning(f"the log archive of backup {chain.backup.id} ends here: {error}")
        except EverwriteError as error:
            if str(error) != chain.failure:
                self._observer.warning(f"log archiving is stalled: {error}")
            chain.failure = str(error)
        else:
            if chain.failure:
                self._observer.warning("log archiving has resumed")
            if lagging := sorted({*archive.missing} - {*chain.archive.missing}):
                self._observer.warning(f"the log archive lacks the latest writes of {', '.join(lagging)}")
            chain.archive, chain.advanced_at, chain.failure = archive, time.monotonic(), ""
