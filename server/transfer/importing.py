"""An import from start to end: from a file, or from a server by PSYNC or by scanning."""

from __future__ import annotations

import math
import os
import re
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final

from everwrite.errors import ConfigError, ConnectionLostError, FormatError, ServerError, StorageError
from everwrite.server.rdb.files import FileReader, check_file
from everwrite.server.rdb.values import Entry, RdbError
from everwrite.server.transfer.checkpoint import Checkpoint, Position
from everwrite.server.transfer.comparison import ONLY_IN_TARGET, differences
from everwrite.server.transfer.connection import Connection, Endpoint
from everwrite.server.transfer.loader import Loader
from everwrite.server.transfer.replica import PsyncRefused, ReplicaLink
from everwrite.server.transfer.report import Report
from everwrite.server.transfer.scanner import Scanner
from everwrite.util.quantities import plural

__all__ = ["Options", "import_file", "import_server"]

_PASS_PAUSE_SECONDS: Final = 1.0
_REPAIR_KEYS: Final = 1000


@dataclass
class Options:
    """The flags of `everwrite import`. With `follow`, `on_following` is called after the first copy; `stop` ends it."""

    follow: bool = False
    scan: bool = False
    flush: bool = False
    verify: bool = False
    verify_only: bool = False
    stop: threading.Event = field(default_factory=threading.Event)
    on_following: Callable[[], None] = lambda: None


def import_file(path: Path, to: Endpoint, options: Options, report: Report) -> None:
    """Import an RDB file. Raises FormatError, before it writes anything, if the file is truncated or damaged."""
    report.method = "file"
    with ExitStack() as stack:
        try:
            file: BinaryIO = stack.enter_context(path.open("rb"))
        except OSError as error:
            raise ConfigError(f"cannot read {path}: {error.strerror}") from None
        target = Scanner(stack.enter_context(Connection(to, report.notify)), report)
        stack.enter_context(_reading(str(path)))
        if not file.seekable():
            pipe, file = file, stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(pipe, file)
        report.begin("checking")
        check_file(file)
        exclusive = options.verify_only or _prepare(target, options.flush, report)
        if not options.verify_only:
            _load_file(file, target, exclusive, report)
        if options.verify or options.verify_only:
            reader = _open(file, "verifying", report)
            _verify_keys(reader.entries(), target, exclusive, report)
            _verify_libraries(reader.libraries, target, report)


def import_server(source: Endpoint, to: Endpoint, options: Options, report: Report) -> None:
    """Import from a running server, or resume from the checkpoint that an earlier `follow` has left."""
    with Connection(source, report.notify) as reading, Connection(to, report.notify) as writing:
        _check_distinct(reading, writing, writes=not options.verify_only)
        origin, target = Scanner(reading, report), Scanner(writing, report)
        exclusive = options.verify_only or _ServerImport(origin, target, options, report).run()
        if options.verify or options.verify_only:
            total, report.verified = origin.size(), 0
            report.begin("verifying", lambda: min(report.verified / total, 1) if total else None)
            _verify_keys(origin.entries(), target, exclusive, report)
            _verify_libraries(origin.libraries().values(), target, report)


def _check_distinct(source: Connection, target: Connection, *, writes: bool) -> None:
    """Raise ConfigError if writing to the target, or flushing it, would change the source."""
    server = source.info(b"server")
    run_id = server.get("run_id")
    if str(source.endpoint) == str(target.endpoint) or (run_id and run_id == target.info(b"server").get("run_id")):
        raise ConfigError("the source and the target are the same server")
    if writes and "everwrite_version" in server and _known_stores(source) & _known_stores(target):
        raise ConfigError(
            "the source and the target are nodes of the same cluster, so nothing was changed. If one is a separate "
            "cluster that was started from a copy of the other's data directory, export to a file and import that"
        )


def _known_stores(node: Connection) -> set[str]:
    return set(node.info(b"everwrite").get("known_stores", "").split(",")) - {""}


@contextmanager
def _reading(name: str) -> Iterator[None]:
    try:
        yield
    except RdbError as error:
        raise FormatError(f"{name}: {error}") from None
    except OSError as error:
        if error.errno is None:  # one of ours
            raise
        raise StorageError(f"{name}: {error.strerror}; temporary files are in {tempfile.gettempdir()}") from None


def _is_empty(target: Scanner) -> bool:
    return next(target.key_batches(), None) is None


def _prepare(target: Scanner, flush: bool, report: Report, own_checkpoint: bytes = b"") -> bool:
    """Delete the target's keys if asked to. Returns whether it has none, and no other import is writing to it."""
    others = target.checkpoints() - {own_checkpoint}
    if flush:
        report.begin("flushing")
        # Their imports would resume as if their keys were still there.
        for key in others:
            target.connection.call(b"DEL", key, database=0)
        target.delete_keys()
        return True
    for key in sorted(others):
        report.warn(
            f"the target has {key.decode(errors='replace')}, the checkpoint of an unfinished import, which this one "
            "does not resume; if both write the same keys, or that one began with an empty target, it can change or "
            "delete this import's keys"
        )
    return not others and _is_empty(target)


def _open(file: BinaryIO, phase: str, report: Report) -> FileReader:
    size = file.seek(0, os.SEEK_END)
    file.seek(0)
    reader = FileReader(file, report)
    report.begin(phase, lambda: reader.cursor.offset / size)
    return reader


def _load_file(file: BinaryIO, target: Scanner, empty: bool, report: Report) -> FileReader:
    reader, loader = _open(file, "loading", report), Loader(target.connection, report)
    loader.load(reader.entries(), absent=empty)
    loader.load_code(reader.libraries, reader.scripts)
    return reader


def _verify_keys(entries: Iterable[Entry], target: Scanner, exclusive: bool, report: Report) -> None:
    for entry, reason in differences(entries, target, report):
        report.only_in_target += reason == ONLY_IN_TARGET
        if exclusive or reason != ONLY_IN_TARGET:
            report.differ(entry, reason)


def _verify_libraries(codes: Iterable[bytes], target: Scanner, report: Report) -> None:
    for code in set(codes) - set(target.libraries().values()):
        name = re.search(rb"name=(\w+)", code)
        report.differ(None, f"the function library {name[1].decode() if name else ''} is missing or differs")


class _ServerImport:
    """The steps of `import_server` that write."""

    def __init__(self, source: Scanner, target: Scanner, options: Options, report: Report) -> None:
        self._source = source
        self._target = target
        self._options = options
        self._report = report
        self._loader = Loader(target.connection, report)
        self._checkpoint = Checkpoint(target.connection, str(source.connection.endpoint))

    def run(self) -> bool:
        """Returns whether the target holds only the source's keys."""
        with ReplicaLink(self._source.connection.endpoint, self._report.notify) as link:
            position = self._by_psync(link) or self._by_scan()
        if self._options.follow:
            self._report.notify(
                f"stopped; the target keeps the checkpoint {self._checkpoint}. Run the same command to resume, or run "
                "it without --follow to finish, before the application uses the target"
            )
        else:
            self._checkpoint.remove()
        return position.exclusive

    def _start_over(self, *, scans: bool) -> Position:
        """Prepare the target for a full copy."""
        found, options = self._checkpoint.found, self._options
        flush = options.flush
        # Others may have written to the target since, so only the operator may decide to delete its keys.
        if found and not flush and not _is_empty(self._target):
            raise ConfigError(
                "an earlier import cannot be resumed, so the target may have keys that the source has deleted. Add "
                f"--flush to delete all keys of the target and start over, or delete its key {self._checkpoint}"
            )
        shard = self._source.connection.info(b"cluster").get("cluster_enabled") == "1"
        if shard:
            self._report.warn("the source is a node of Redis Cluster: import each primary")
        deletes = scans and options.follow
        if deletes and shard:
            raise ConfigError(
                "following by scans deletes the keys that the source lacks, so it cannot import a node of Redis Cluster"
            )
        position = Position(exclusive=_prepare(self._target, flush, self._report, self._checkpoint.key) and not shard)
        if deletes and not position.exclusive:
            raise ConfigError(
                "following by scans deletes the keys that the source lacks, so it needs one source and an empty "
                "target: add --flush to delete all keys of the target"
            )
        if options.follow or found:
            self._checkpoint.save(position)
        return position

    def _resume(self, position: Position) -> None:
        self._report.resumed = True
        self._report.skipped = position.skipped
        if position.skipped:
            skipped = plural(position.skipped, "key or command", "keys or commands")
            self._report.warn(f"earlier runs of this import have skipped {skipped}")
        self._checkpoint.save(position)

    def _begin_following(self) -> None:
        self._report.begin("following")
        self._report.notify("following the source; Ctrl-C catches up and stops, a second one stops at once")
        self._source.connection.patience_seconds = self._target.connection.patience_seconds = math.inf
        self._options.on_following()

    def _request(self, link: ReplicaLink, found: Position | None) -> bool | None:
        """Whether the source continues at the position `found`; None if it does not serve PSYNC."""
        connection, resumable = self._source.connection, found if found and found.state == "psync" else None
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
        if resumable and not self._options.flush:
            raise ServerError(f"cannot resume: {connection.failure}")
        self._report.warn(f"{connection.failure}; scanning instead, which gives no snapshot of one moment")
        return None

    def _by_psync(self, link: ReplicaLink) -> Position | None:
        found, report = self._checkpoint.found, self._report
        if self._options.scan or (found and found.state == "scan" and not self._options.flush):
            return None
        report.begin("waiting for the source")
        continues = self._request(link, found)
        if continues is None:
            return None
        report.method = "psync"
        if found and continues:
            self._resume(position := found)
            link.start()
        else:
            position = self._copy_snapshot(link)
            if not self._options.follow:
                return position
        # The command table is slow to import.
        from everwrite.server.transfer.follower import Follower

        follower = Follower(link, self._source, self._target, self._checkpoint, position, report)
        report.lag = follower.lag
        if self._options.follow:
            self._begin_following()
            while not self._options.stop.is_set():
                follower.advance()
        report.begin("catching up")
        follower.catch_up()
        return position

    def _copy_snapshot(self, link: ReplicaLink) -> Position:
        position = self._start_over(scans=False)
        with _reading(f"the snapshot of {self._source.connection.endpoint}"), tempfile.TemporaryFile() as file:
            self._report.begin("downloading")
            link.download(file)
            position.applied = position.sent = link.received
            if self._options.follow:
                link.start()
            else:
                link.close()
            check_file(file)
            reader = _load_file(file, self._target, position.exclusive, self._report)
        position.state, position.replication_id = "psync", link.replication_id
        position.database = max(int(reader.auxiliary.get(b"repl-stream-db", 0)), 0)
        if self._options.follow:
            position.skipped = self._report.skipped
            self._checkpoint.save(position)
        return position

    def _by_scan(self) -> Position:
        found, options, report = self._checkpoint.found, self._options, self._report
        report.method = "scan"
        started = time.time()
        if found and found.state != "loading" and found.exclusive:
            found.state, found.skipped = "scan", 0
            self._resume(position := found)
        else:
            position, total = self._start_over(scans=True), self._source.size()
            report.begin("scanning", lambda: min(report.keys / total, 1) if total else None)
            self._loader.load(self._source.entries())
            self._loader.load_code(self._source.libraries().values())
            if not options.follow:
                return position
            position.state = "scan"
        # The target has all changes from before the start of the last complete pass.
        report.lag = lambda: (None, time.time() - started)
        if options.follow:
            self._checkpoint.save(position)
            self._begin_following()
            while not options.stop.wait(_PASS_PAUSE_SECONDS):
                started = self._repair(position)
        report.begin("catching up")
        started = self._repair(position)
        return position

    def _repair(self, position: Position) -> float:
        """One pass that makes the target equal to the source. Returns when it began, in Unix seconds."""
        started = time.time()
        batch: list[Entry] = []

        def write() -> None:
            position.applied += 1  # so that the save notices another process
            self._checkpoint.save(position)
            self._loader.replace(batch)
            self._report.recopied += len(batch)
            batch.clear()

        self._report.verified = 0
        for entry, reason in differences(self._source.entries(), self._target, self._report):
            batch.append(entry._replace(value=None) if reason == ONLY_IN_TARGET else entry)
            if len(batch) >= _REPAIR_KEYS:
                write()
        write()
        wanted, present = self._source.libraries(), self._target.libraries()
        if wanted != present:
            self._loader.load_code(wanted.values())
        return started
