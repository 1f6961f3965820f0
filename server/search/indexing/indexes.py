"""A node's indexes: they follow the stored definitions and the key changes, within one memory budget."""

import logging
import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from everwrite.crdt.database_keys import database_number
from everwrite.errors import EverwriteError
from everwrite.server.commands.handlers.index_catalog import aliases_in, arguments_in, index_records, resolve_index
from everwrite.server.commands.resp.arguments import CommandError, shown
from everwrite.server.search.indexing.checkpoints import Checkpoints, checkpoint_name
from everwrite.server.search.indexing.documents import LOCAL, ChangedKeys
from everwrite.server.search.indexing.indexer import Indexer
from everwrite.server.search.indexing.source import Source
from everwrite.server.search.indexing.subscriptions import Subscriptions
from everwrite.server.search.schema.chinese import CHINESE, dictionary_version
from everwrite.server.search.schema.definitions import Definition, parse_definition
from everwrite.server.search.steps import Steps
from everwrite.util.backoff import Backoff

if TYPE_CHECKING:
    from everwrite.crdt.key_map import KeyMap
    from everwrite.replica.store import Store

__all__ = ["Entry", "Indexes"]

logger = logging.getLogger("everwrite.search")

READ_RETRY_SECONDS: Final = 1.0
# After an index was unloaded.
REBUILD_BACKOFF: Final = Backoff(15.0, 600.0)
STEPS_PER_MEASUREMENT: Final = 64
CHANGES_PER_STEP: Final = 512
OVERTAKEN_CHANGES_MAX: Final = 16_384
FOLLOW_SECONDS: Final = 0.002
# Each slice visits all indexes that have work, so beyond this many it adds only one.
BUSY_ENTRIES: Final = 64
# A dropped index of this many documents is kept up to date for so long, in case it is created again.
REUSED_DOCUMENTS_MIN: Final = 1000
PLANS_SECONDS: Final = 10.0
REUSE_SECONDS: Final = 30.0
# All indexes are checked for expired documents once in so many seconds for each hundred of them.
SWEEP_SECONDS: Final = 0.01
# Clients retry it. The index of a database that has moved is built again, and a dropped one is then unknown.
DROPPED: Final = "LOADING the index was dropped or moved during the query"


@dataclass(slots=True, eq=False)
class Entry:
    """An index of the database with the id `database`. Without an `indexer`, `error` is the reply to its queries.

    Attributes:
        is_new: It was created while the node was serving, and has not caught up yet.
        stand_in: Until then, the index of the same keys from which an alias has moved to this one.
        checkpoint: The name of its checkpoint file.
        moves: The steps of `Index.optimize` so far.
        saved_work: The `work` that its checkpoint includes; None if it has none.
    """

    database: int
    name: bytes
    record: bytes
    definition: Definition
    is_new: bool = False
    stand_in: Entry | None = None
    indexer: Indexer | None = None
    error: str = ""
    size_bytes: int = 0
    unmeasured_steps: int = 0
    retry_at: float = 0.0
    rebuilds: int = 0  # since the index was last complete
    kept_until: float = math.inf
    checkpoint: str = ""
    moves: int = 0
    saved_work: int | None = None

    @property
    def is_defined(self) -> bool:
        """False while it is only kept for reuse, or as a `stand_in`."""
        return self.kept_until == math.inf

    @property
    def is_built(self) -> bool:
        """Whether a query need not wait for a scan of the store."""
        return self.indexer is not None and not self.indexer.has_gap

    @property
    def work(self) -> int:
        """Counts what a restart would have to repeat."""
        return self.moves + (0 if self.indexer is None else self.indexer.updates)


class Indexes:
    """The indexes of the databases that this region's clients can select.

    Attributes:
        entries: By database id and name.
        dropped: Those that are kept for reuse, by database id and record.
        size_bytes: The estimated memory of both.
        outdated: The record and `is_new` of the indexes that `update` has yet to create, alter or drop.
        foreign_stores: The store ids of other regions' nodes.
        is_warm: Whether the node has finished starting. The indexes that it learns of before are not `is_new`.
        definitions_made: Counts the changes of `entries`.
        keys_written: An estimate of how many keys this node's own writes have queued, in the `entries`.
        keys_indexed: Counts the queued keys that they have indexed.
        plans: A cache for the queries of all indexes.
    """

    def __init__(
        self,
        store: Store,
        key_map: Callable[[], KeyMap],
        bytes_max: int,
        clock: Callable[[], float] = time.monotonic,
        checkpoints: Checkpoints | None = None,
    ) -> None:
        self.store, self._current_key_map, self._bytes_max, self.clock = store, key_map, bytes_max, clock
        self._checkpoints, self.key_map = checkpoints, key_map()
        self.entries: dict[tuple[int, bytes], Entry] = {}
        self.dropped: dict[tuple[int, bytes], Entry] = {}
        self.outdated: dict[tuple[int, bytes], tuple[bytes, bool]] = {}
        self.changes: ChangedKeys | None = None
        self.size_bytes = self.definitions_made = self.keys_indexed = 0
        self.keys_written = 0.0
        self.foreign_stores: frozenset[int] = frozenset()
        self.is_warm = False
        self._lagged_at = math.inf  # the store's count of changes when `read_changes` last left some unread
        self.plans: dict[Any, Any] = {}
        self._plans_until = 0.0
        self._aliases: dict[tuple[int, bytes], Entry] = {}  # by database id and alias, the index that it named last
        self._subscriptions = Subscriptions[Entry]()
        # Ordered sets of the entries that may have keys to index, or something to optimize.
        self._busy: dict[Entry, None] = {}
        self._unoptimized: dict[Entry, None] = {}
        self._suspended: set[Entry] = set()
        self._unloading: list[Steps[None]] = []
        self._sweep_at = 0.0

    # -- definitions

    def find(self, database: int, name: bytes) -> Entry | None:
        """An index as the store defines it now, by its name or an alias. Raises `CommandError` if it is unusable."""
        if self._current_key_map() is not self.key_map:
            self.follow(index_records(self.store))
        target, record = resolve_index(self.store, database_number(database), name)
        if (entry := self.entries.get((database, target))) is None or entry.record != record:
            if record and database not in self.key_map.ids:
                raise CommandError("ERR the database has moved; nothing was done: select it again")
            _, is_new = self.outdated.get((database, target), (b"", self.is_warm))
            self._define(database, target, record, is_new=is_new)
        if (database, target) in self.outdated:
            self.outdated[database, target] = record, False  # that record may be older
        if target != name:
            self._point(database, name, target)
        return self.entries.get((database, target))

    def follow(self, records: Mapping[tuple[int, bytes], bytes]) -> None:
        """Create, alter and drop indexes to match `index_records`. What takes longer than a slice is `outdated`."""
        before, self.key_map = self.key_map, self._current_key_map()
        ids = {database_number(each): each for each in self.key_map.ids}
        wanted = {(ids[number], name): record for (number, name), record in records.items() if number in ids}
        if before != self.key_map:
            for entry in [*self.entries.values(), *self.dropped.values()]:
                if entry.database not in self.key_map.ids:
                    self._discard(entry)
                elif entry.indexer is not None:
                    self._remap(entry, entry.indexer)
        known = {index: entry.record for index, entry in self.entries.items()}
        # Last first, so that a dropped index can be reused for a new one.
        self.outdated = {
            index: (record, self.is_warm and index[0] in before.ids)
            for index, record in reversed((dict.fromkeys(known.keys() - wanted.keys(), b"") | wanted).items())
            if record != known.get(index)
        }
        until = self.clock() + FOLLOW_SECONDS
        while self._define_next() and self.clock() < until:
            pass

    def _define_next(self) -> bool:
        """Bring one of the `outdated` indexes up to date, and after the last one the aliases."""
        if self.outdated:
            index, (record, is_new) = self.outdated.popitem()
            if (entry := self.entries.get(index)) is None or entry.record != record:
                with suppress(CommandError):  # `find` reports it
                    self._define(*index, record, is_new=is_new)
        if not self.outdated:
            self._follow_aliases()
        return bool(self.outdated)

    def _follow_aliases(self) -> None:
        ids = self.key_map.ids
        aliases = {(x, alias): name for x in ids for alias, name in aliases_in(self.store, database_number(x)).items()}
        self._aliases = {alias: entry for alias, entry in self._aliases.items() if alias in aliases}
        for alias, name in aliases.items():
            self._point(*alias, name)

    def _point(self, database: int, alias: bytes, name: bytes) -> None:
        if (new := self.entries.get((database, name))) is None:
            return
        old, self._aliases[database, alias] = self._aliases.get((database, alias), new), new
        same_keys = (old.definition.json, old.definition.prefixes) == (new.definition.json, new.definition.prefixes)
        if old is not new and same_keys and not new.is_built:
            new.stand_in = old if old.is_built else old.stand_in

    def review(self) -> None:
        """Free the dropped indexes that were not reused, and retry the unloaded ones. The node calls it regularly."""
        now = self.clock()
        if now >= self._plans_until:
            self.plans.clear()  # so that searched terms do not stay in memory
            self._plans_until = now + PLANS_SECONDS
        if due := {each for each in self.dropped.values() if now >= each.kept_until}:
            for entry in due.difference(each.stand_in for each in self.entries.values()):
                self._discard(entry)
        for entry in [each for each in self._suspended if now >= each.retry_at]:
            self._load(entry, from_checkpoint=False)

    def _define(self, database: int, name: bytes, record: bytes, *, is_new: bool) -> None:
        """Raises `CommandError` for a malformed record, after dropping the earlier index of that name."""
        self.definitions_made += bool(record) or (database, name) in self.entries
        if (entry := self.entries.get((database, name))) is not None:
            if record and self._alter(entry, record):
                return
            self._drop(entry)
        if not record:
            return
        if (entry := self.dropped.get((database, record))) is not None and not _is_reusable(entry):
            self._discard(entry)
        if (entry := self.dropped.pop((database, record), None)) is not None:
            entry.name, entry.kept_until, entry.is_new = name, math.inf, is_new
            self._busy[entry] = None
        else:
            entry = Entry(database, name, record, parse_definition(arguments_in(record)), is_new)
            self._load(entry, from_checkpoint=True)
        self.entries[database, name] = entry

    def _alter(self, entry: Entry, record: bytes) -> bool:
        """Adopt a definition if it only adds fields."""
        try:
            old, new = arguments_in(entry.record), arguments_in(record)
            if new[: len(old)] != old or not (definition := parse_definition(new)).extends(entry.definition):
                return False
        except CommandError:
            return False
        entry.record, entry.definition = record, definition
        if entry.indexer is not None:
            entry.checkpoint, entry.saved_work = _checkpoint_of(entry), None
            entry.indexer.extend(Source(self.store, self.key_map, entry.database, definition))
            self._busy[entry] = None
        return True

    def _drop(self, entry: Entry) -> None:
        if _is_reusable(entry) and (entry.database, entry.record) not in self.dropped:
            self.dropped[entry.database, entry.record] = self.entries.pop((entry.database, entry.name))
            entry.kept_until = self.clock() + REUSE_SECONDS
        else:
            self._discard(entry)
        for each in self._suspended:
            each.retry_at = 0.0  # it may fit now

    def _discard(self, entry: Entry) -> None:
        if entry.is_defined:
            del self.entries[entry.database, entry.name]
        else:
            del self.dropped[entry.database, entry.record]
        self._suspended.discard(entry)
        self._unload(entry, DROPPED)

    def _load(self, entry: Entry, *, from_checkpoint: bool) -> None:
        try:
            entry.checkpoint = _checkpoint_of(entry)
        except CommandError as error:
            entry.error = str(error)
            return
        records = self._checkpoints.reader(entry.checkpoint) if self._checkpoints and from_checkpoint else None
        entry.indexer = Indexer(Source(self.store, self.key_map, entry.database, entry.definition), records)
        entry.retry_at, entry.moves, entry.saved_work = 0.0, 0, None if records is None else 0
        self._suspended.discard(entry)
        self._subscriptions.add(entry, entry.indexer.source.prefixes)
        self.changes = self.changes or ChangedKeys(self.store)
        self._busy[entry] = None

    def _remap(self, entry: Entry, indexer: Indexer) -> None:
        old = indexer.source
        indexer.source = new = Source(self.store, self.key_map, old.database, old.definition)
        self._subscriptions.remove(entry, old.prefixes)
        self._subscriptions.add(entry, new.prefixes)
        own = old.definition.prefixes
        edges = [each for each in (*own, *old.key_map.prefixes, *new.key_map.prefixes) if each.startswith(own)]
        if old.prefixes != new.prefixes or any(
            old.key_map.stored(old.database, each) != new.key_map.stored(old.database, each) for each in edges
        ):
            indexer.rescan()
            self._busy[entry] = None

    # -- documents

    def read_changes(self) -> bool:
        """Queue some changed keys. Returns whether more are left."""
        if (changes := self.changes) is None or not changes.lags:
            return False
        # A query waits for the end of the changes, so it has to overtake a resync that adds some between its steps.
        count, roots = self.store.user_changes, self._subscriptions.roots()
        limit = CHANGES_PER_STEP + min(max(count - self._lagged_at, 0), OVERTAKEN_CHANGES_MAX)
        taken = changes.take(roots, self.foreign_stores, int(limit) // self._subscriptions.fanout + 1)
        self._lagged_at = count if bool(changes.lags) else math.inf
        if taken is None:
            for entry in (*self.entries.values(), *self.dropped.values()):
                if entry.indexer is not None:
                    entry.indexer.rescan()
                    self._busy[entry] = None
            return changes.lags
        local = queued = 0
        for stored, which in taken:
            local += which == LOCAL
            for entry in self._subscriptions.of(stored):
                if entry.indexer is not None and (key := entry.indexer.source.key_of(stored)) is not None:
                    queued += entry.indexer.enqueue(key, which) and which == LOCAL and entry.is_defined
                    self._busy[entry] = None
        self.keys_written += queued * changes.own_changes / max(local, 1)
        return changes.lags

    def queued(self, which: int) -> int:
        """How many keys wait in this queue of the `entries`. Other regions' count only once an index is built."""
        entries = (each for each in self._busy if each.is_defined and (which == LOCAL or each.is_built))
        return sum(len(each.indexer.queues[which].order) for each in entries if each.indexer)

    def catch_up(self, entry: Entry, deadline: float, *, whole_schema: bool = False) -> Steps[bool]:
        """Index all changes so far, and with `whole_schema` the added fields.

        Returns False if that takes until the `deadline`, or if the index is unloaded.
        """
        while self.read_changes():
            yield None
        if (indexer := entry.indexer) is None:
            return False
        now_ms = self.store.wall_ms()
        if not (indexer.queued or indexer.is_scanning or indexer.index.next_expiry_ms <= now_ms):
            return True
        local, remote = indexer.queues
        local_count, remote_count = local.added, remote.added
        while entry.indexer is indexer:
            if indexer.expire(now_ms):  # in the loop, since a checkpoint may bring expired documents
                self._busy[entry], local_count = None, local.added
                yield None
                continue
            if indexer.has_gap or (whole_schema and indexer.missing_fields):
                queue = None
            elif local.handled < local_count or remote.handled < remote_count:
                queue = local if local.handled < local_count else remote
            else:
                return True
            if self.clock() >= deadline:
                return False
            self._step(entry, partial(indexer.step, queue))
            yield None
        return False

    def update(self, until: float, *, optimize: bool = False) -> bool:
        """Index changes, or `optimize`, until a time of the clock. Returns whether work may be left."""
        while self.read_changes() or self._free_some():
            if self.clock() >= until:
                return True
        while self.outdated and self._define_next() and len(self._busy) < BUSY_ENTRIES and self.clock() < until:
            pass
        now_ms, pending = self.store.wall_ms(), self._unoptimized if optimize else self._busy
        if not optimize and self.clock() >= self._sweep_at:
            self._sweep(now_ms)
        while pending:
            # One that has work left goes to the end, so that the others come first next time.
            del pending[entry := next(iter(pending))]
            if (indexer := entry.indexer) is None or self.clock() < entry.retry_at:
                continue
            work = indexer.index.optimize if optimize else indexer.step
            try:
                while entry.indexer and (self._step(entry, work) or (not optimize and indexer.expire(now_ms))):
                    entry.moves += optimize
                    if self.clock() >= until:
                        pending[entry] = None
                        return True
                if entry.indexer and not optimize:
                    entry.error, entry.rebuilds, entry.is_new, entry.stand_in = "", 0, False, None
                    self._unoptimized[entry] = None
            except EverwriteError as error:
                entry.error, entry.retry_at = f"ERR {error}", self.clock() + READ_RETRY_SECONDS
            finally:
                if entry.unmeasured_steps or not optimize:
                    self.measure(entry)
            if pending and self.clock() >= until:
                return True
        return bool(self.outdated)

    def _sweep(self, now_ms: int) -> None:
        """Find the work that no change announces: expiry, retries, and what had to wait for a snapshot."""
        self._sweep_at = self.clock() + len(self.entries) // 100 * SWEEP_SECONDS
        for entry in (*self.entries.values(), *self.dropped.values()):
            if (indexer := entry.indexer) is not None:
                if entry.error or indexer.index.next_expiry_ms <= now_ms:
                    self._busy[entry] = None
                elif indexer.index.has_chores:
                    self._unoptimized[entry] = None

    def _step(self, entry: Entry, work: Callable[[], bool]) -> bool:
        indexer = entry.indexer
        assert indexer is not None
        local, remote = indexer.queues
        handled = local.handled + remote.handled
        try:
            worked = work()
        except EverwriteError:
            raise  # a failed read leaves the index intact
        except Exception as error:
            # The index may be half updated, and must not take the node down.
            logger.exception("updating the index %r failed [event=internal]", shown(entry.name))
            code = "OOM" if isinstance(error, MemoryError) else "ERR"
            self._suspend(entry, f"{code} the index {shown(entry.name)!r} has failed: see the node's log")
            return False
        if entry.is_defined:
            self.keys_indexed += local.handled + remote.handled - handled
        entry.unmeasured_steps += worked
        # Large documents and checkpoints add much in few steps.
        if entry.unmeasured_steps >= STEPS_PER_MEASUREMENT or (entry.indexer and entry.indexer.has_grown):
            self.measure(entry)
        return worked

    # -- memory

    def measure(self, entry: Entry) -> None:
        """Update `size_bytes` after changes of an index.

        Beyond the budget, it frees dropped indexes, then what deleted documents hold, and then the largest index.
        """
        self._count(entry)
        while self.size_bytes > self._bytes_max:
            if self.dropped:
                self._discard(next(iter(self.dropped.values())))
                continue
            by_size = sorted(self.entries.values(), key=lambda each: -each.size_bytes)
            if shed := next((each for each in by_size if each.indexer and each.indexer.index.shed()), None):
                self._count(shed)
                continue
            problem = (
                f"the index {shown(by_size[0].name)!r} is unloaded, since the indexes exceed the node's index_bytes "
                f"({self._bytes_max >> 20} MiB): raise that, or drop indexes or documents"
            )
            logger.error("%s [event=index_unloaded]", problem)
            self._suspend(by_size[0], f"OOM {problem}")

    def _count(self, entry: Entry) -> None:
        size = 0 if entry.indexer is None else entry.indexer.measure()
        self.size_bytes += size - entry.size_bytes
        entry.size_bytes, entry.unmeasured_steps = size, 0

    def _free_some(self) -> bool:
        """Take a step in freeing an unloaded index. Returns False if none can be taken."""
        for steps in self._unloading:
            if (waits := next(steps, False)) is False:
                self._unloading.remove(steps)
            if not waits:
                return True
        return False

    def _suspend(self, entry: Entry, error: str) -> None:
        if not entry.is_defined:
            self._discard(entry)
            return
        self._unload(entry, error)
        self._suspended.add(entry)
        entry.retry_at, entry.is_new = self.clock() + REBUILD_BACKOFF.delay(entry.rebuilds), False
        entry.rebuilds += 1

    def _unload(self, entry: Entry, error: str) -> None:
        if entry.indexer is not None:
            self._unloading.append(entry.indexer.index.dismantle())
            self._subscriptions.remove(entry, entry.indexer.source.prefixes)
        if not self._subscriptions and self.changes is not None:
            self.changes.close()
            self.changes = None
        self.size_bytes -= entry.size_bytes
        entry.indexer, entry.error, entry.size_bytes = None, error, 0


def _checkpoint_of(entry: Entry) -> str:
    """Raises `CommandError` if this node lacks the library for its language."""
    dictionary = dictionary_version() if entry.definition.language == CHINESE else ""
    return checkpoint_name(entry.database, entry.record, dictionary)


def _is_reusable(entry: Entry) -> bool:
    """Whether the index is cheaper to keep than to build. After a flush it is not."""
    if (indexer := entry.indexer) is None:
        return False
    return len(indexer.index.live) >= max(REUSED_DOCUMENTS_MIN, 2 * indexer.queued)
