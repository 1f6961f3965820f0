"""Keeps a Redis equal to what one region's clients see, a transaction at a time."""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from everwrite.crdt.database_keys import DATABASES
from everwrite.errors import ConfigError, ConnectionLostError
from everwrite.feed.events import Change
from everwrite.server.commands.rdb.commands import Command
from everwrite.server.tools.transfer.live_export.mirror_commands import Translator, edits_document, failure_of, may_fail
from everwrite.server.tools.transfer.live_export.mirror_feed import MirrorFeed, entry_of, feed_key, unfinished_keys
from everwrite.server.tools.transfer.live_export.mirror_index import MirrorIndex
from everwrite.server.tools.transfer.live_export.mirror_target import MirrorPosition, MirrorTarget
from everwrite.server.tools.transfer.preflight import known_stores
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner
from everwrite.server.tools.transfer.scope import EVERYTHING, Scope
from everwrite.server.tools.transfer.source_coverage import await_coverage
from everwrite.types.table import types_with

__all__ = ["Mirror"]

# A longer backlog is applied in parts, between which the target is not consistent. Its largest transaction is extra.
BACKLOG_BYTES_MAX = 32 << 20
# How often a transaction is put off for keys that have to be read whole.
_POSTPONED_MAX: Final = 8
_IDLE_SAVE_SECONDS: Final = 1.0
_START_OVER: Final = "add --flush to delete all its keys and start over"


class Mirror:
    """Follows `source` into `target`. Methods retry for as long as the connections' patience lasts.

    Attributes:
        scope: The keys that the source's region sees.
        writes: The number of applied events that expiry cannot have caused.
        has_rewound: Whether the last transaction has written the end of a stream again.
    """

    def __init__(self, source: Scanner, target: MirrorTarget, index: MirrorIndex, report: Report) -> None:
        self._source, self._target, self._index, self._report = source, target, index, report
        self._copy = target.scanner(report)
        self._translator = Translator(target, index, report)
        # The checkpoint that the next transaction saves. A retry replaces the object.
        self.position, self._feed = MirrorPosition(), MirrorFeed(source.connection)
        self._sweep: Iterator[tuple[int, list[bytes]]] | None = None
        self._saved_at, self._read_at_ms = 0.0, 0
        self.scope = EVERYTHING
        self.writes, self.has_rewound = 0, False

    def start(self, *, flush: bool, left: Mapping[str, int] = {}, begin: Callable[[], object] = tuple) -> None:
        """Resume from the target's checkpoint. Raises ConfigError if it has other data, unless told to `flush` that.

        `left` is `TargetWatch.expected` at the end of an earlier export. `begin` is called before the first write.
        """
        self._feed.fetch()
        # While an earlier run is still writing, the counts have to be read before its checkpoint.
        counts = self._target.watch.ask(self._target.servers())
        if (found := self._target.load()) or next(self._copy.key_batches(), None):
            if not found:  # otherwise `load` has resumed it, from the newest checkpoint of each primary
                self._target.watch.resume(left)
            self._target.watch.check(counts, before_flush=flush)
        if flush:
            # A source that cannot be followed must not cost the target its keys.
            self._feed.fetch()
            self.await_source()
            if next(self._copy.key_batches(), None) and (
                obstacle := self._obstacle_to_flush(is_copy=bool(found or left))
            ):
                raise ConfigError(
                    f"{obstacle}; nothing was changed. If that is intended, run FLUSHALL on the target first"
                )
            begin()
            if found := self._target.load():
                self.position.libraries, self.position.indexes = found.libraries, found.indexes
            self._report.begin("flushing")
            # An interrupted flush must leave nothing to resume from.
            self._target.commit({}, None)
            for each in self._copy.servers():
                each.delete_keys()
        self._load()
        self._report.resumed = bool(self.position.cursor)
        if self._report.resumed:
            self.await_source()
        begin()

    def lag(self) -> tuple[None, float] | None:
        """The age of the newest state of the source that the target has had whole."""
        return (None, max(time.time() - self.position.as_of_ms / 1000, 0)) if self.position.as_of_ms else None

    def await_source(self) -> None:
        """Wait for writes that are still replicating. Raises ConfigError unless the source has the target's data."""
        connection, position = self._source.connection, self.position
        self.scope = Scope(coverage=(coverage := await_coverage(connection, self._report, is_export=True)))
        stores, region = known_stores(connection), connection.info(b"replication").get("region", "")
        if coverage is None or not stores:
            raise ConfigError(
                f"{connection.endpoint} does not tell which keys it has: the user needs +info +ew.coverage"
            )
        if position.stores and stores.isdisjoint(position.stores):
            raise ConfigError(f"the target is a copy of another cluster than {connection.endpoint}: {_START_OVER}")
        if position.region not in ("", region) and (coverage.residency or coverage.gaps()):
            raise ConfigError(
                f"the target is a copy of {position.region}, whose keys differ from those of {region}: name a node of "
                f"{position.region}, or {_START_OVER}"
            )
        position.stores, position.region = sorted(stores), region

    def advance(self, wait_ms: int = 0) -> bool:
        """Apply one transaction, and return whether the target has caught up with it."""
        for attempt in self._target.connection.attempts():
            try:
                if attempt:
                    self._load()
                self._commit(self._collect(wait_ms))
                break
            except ConnectionLostError as error:
                self._target.connection.failure = str(error)
        return self.position.consistent and not self._feed.stale

    def write_aside(self, commands: Mapping[bytes, list[Command]]) -> None:
        """Run commands for keys that the feed does not have, in one transaction. Raises ConnectionLostError."""
        for key, words, reply in self._target.commit(commands, self.position):
            if reason := failure_of(words, reply):
                self._report.skip(entry_of(key), reason)

    def restate(self, keys: Iterable[bytes]) -> None:
        """Make keys of the target equal to the source's, whatever the feed has said of them."""
        self._feed.restate(keys)
        while not self.advance():
            pass

    def stop(self, differing: Iterable[bytes] = ()) -> None:
        """Save the checkpoint, with keys that the next run has to copy again."""
        self._feed.restate(differing)
        self._save({})

    def finish(self) -> None:
        """Remove the checkpoint."""
        self._target.commit({}, None)

    def _obstacle_to_flush(self, *, is_copy: bool) -> str:
        if not next(self._source.key_batches(), None):
            return "the source has no keys to export, so --flush would only empty the target"
        lacking = [each for each in self._source.connection.databases if each not in self._target.databases]
        if not is_copy and (found := next(self._source.key_batches(lacking), None)):
            return f"the target has no database {found[0]}, so --flush would replace its keys with a partial copy"
        return ""

    def _load(self) -> None:
        found, before = self._target.load(), self.position
        if found is None and next(self._copy.key_batches(), None):
            raise ConfigError(
                f"{self._target.connection.endpoint} is not empty, and has no checkpoint of an export: {_START_OVER}"
            )
        self.position = found or MirrorPosition(
            region=before.region,
            stores=before.stores,
            evicted=self._target.count_evictions(),
            libraries=before.libraries,
            indexes=before.indexes,
        )
        self._feed = MirrorFeed(self._source.connection, self.position.cursor, self.position.stale)
        self._forget_target()

    def _forget_target(self) -> None:
        self._index.clear()
        self._sweep, self._saved_at = self._copy.key_batches() if self.position.sweeps else None, 0.0

    def _collect(self, wait_ms: int) -> dict[bytes, list[Command]]:
        """Read up to a consistent state of the source, or as much as a transaction takes."""
        feed, postponed = self._feed, 0
        if self._sweep and not feed.in_snapshot and not feed.stale:
            self._find_leftovers(self._sweep)
        while True:
            was_copying = feed.in_snapshot
            if feed.fetch(wait_ms if feed.is_consistent and not self._sweep else 0):
                self._begin_snapshot()
            is_due = (
                was_copying or feed.in_snapshot or feed.backlog_bytes > BACKLOG_BYTES_MAX or postponed == _POSTPONED_MAX
            )
            if not (feed.is_consistent or is_due):
                continue
            self._read_at_ms = int(time.time() * 1000)
            self._resolve_siblings()
            position, unfinished = self.position, {*unfinished_keys(feed.cursor)}
            commands, stale, staged, self.has_rewound = self._translator.translate(
                feed.events, position.staged, unfinished, trusts_target=not position.sweeps
            )
            feed.restate(stale)
            self._report.recopied += len(stale)
            if is_due or not stale:
                position.staged, position.version = staged, 2 if staged else 1
                return commands
            self._index.rollback()
            postponed += 1

    def _begin_snapshot(self) -> None:
        """The target keeps its keys meanwhile, since it may be needed just when the source is in trouble."""
        self.await_source()
        if self.position.cursor:
            self._report.notify("the change feed cannot continue where it was; copying all keys again")
        self.position.sweeps |= bool(self.position.cursor)
        self._report.keys = 0
        self._forget_target()

    def _find_leftovers(self, batches: Iterator[tuple[int, list[bytes]]]) -> None:
        """Have the feed restate some keys that the source lacks. Deleting them here could overtake their creation."""
        database, keys = next(batches, (0, []))
        if not keys:
            self._sweep = None
        if database in self.position.moved:
            return
        covered = [key for key in keys if database < DATABASES and self.scope.has(database, key)]
        if len(covered) < len(keys):
            self._report.fall_short(
                "the target has keys that the source's region no longer sees; they stay, and get no updates"
            )
        if covered:
            replies = self._source.connection.pipeline([(b"EXISTS", key) for key in covered], database)
            self._feed.restate(feed_key(database, key) for key, got in zip(covered, replies, strict=True) if got != 1)

    def _resolve_siblings(self) -> None:
        """A key with concurrent values becomes what GET shows, which depends on its bucket's policy."""
        for key, event in self._feed.events.items():
            if event.type == "multi":
                value = event.value[0] if len(event.value) == 1 else self._source.read(key[0], [key[1:]])[0].value
                event.op, event.type, event.value = "set" if isinstance(value, bytes) else "delete", "string", value

    def _commit(self, commands: dict[bytes, list[Command]]) -> None:
        feed, position, report = self._feed, self.position, self._report
        was_consistent, position.consistent = position.consistent, feed.is_consistent and not self._sweep
        as_of_ms = position.as_of_ms
        if position.consistent:
            position.sweeps, as_of_ms = False, self._read_at_ms
        if commands or was_consistent != position.consistent or time.monotonic() > self._saved_at + _IDLE_SAVE_SECONDS:
            self._save(commands, as_of_ms)
        self._index.commit()
        if position.consistent:
            position.as_of_ms = as_of_ms
        report.keys += sum(event.snapshot and event.op == "set" for event in feed.events.values())
        report.commands += sum(len(commands.get(key, ())) for key, event in feed.events.items() if not event.snapshot)
        self.writes += sum(not _may_be_expiry(event) for event in feed.events.values())
        phase = "following" if position.consistent else "copying" if feed.in_snapshot else "catching up"
        report.begin(phase, lag=self.lag)
        feed.clear()

    def _save(self, commands: dict[bytes, list[Command]], as_of_ms: int = 0) -> None:
        feed, position = self._feed, self.position
        position.cursor, position.stale, position.copying = feed.cursor, sorted(feed.stale), feed.in_snapshot
        position.skipped = max(position.skipped, self._report.skipped)
        # The cursor commits before the replies are read, so after a crash these keys have to be copied again.
        unconfirmed = {
            key
            for key, its in commands.items()
            if any(may_fail(words) and self._can_repair(key, words) for words in its)
        }
        if unconfirmed:
            saved = replace(position, stale=sorted(feed.stale | unconfirmed), consistent=False)
        else:
            saved = replace(position, as_of_ms=as_of_ms or position.as_of_ms)
        failed = set()
        self._translator.failed_documents -= commands.keys()
        for key, words, reply in self._target.commit(commands, saved):
            if reason := failure_of(words, reply):
                if self._can_repair(key, words):
                    failed.add(key)
                    if edits_document(words):
                        self._translator.failed_documents.add(key)
                else:
                    self._report.skip(entry_of(key), reason)
        self._saved_at = time.monotonic()
        if failed:
            feed.restate(failed)
            position.consistent = False
            self._save({})
        elif unconfirmed:
            self._save({}, as_of_ms)

    def _can_repair(self, key: bytes, words: Command) -> bool:
        """Whether copying the whole key can repair a failure of one of its commands."""
        event = self._feed.events.get(key)
        if event is None or words[0] == b"RENAME" or edits_document(words):
            return True
        return (event.op == "update" and not event.part) or (
            event.type in types_with("nested") and bool(event.elements)
        )


def _may_be_expiry(event: Change) -> bool:
    if event.op == "update" and event.type in types_with("expiring"):
        return all(value is None for value in (event.elements or {}).values())
    return event.op == "delete"
