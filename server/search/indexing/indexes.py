"""A node's indexes: they follow the stored definitions and the key changes, within one memory budget."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from everwrite.crdt.database_keys import database_number
from everwrite.errors import EverwriteError
from everwrite.server.commands.handlers.index_catalog import arguments_in, index_record, index_records
from everwrite.server.commands.resp.arguments import CommandError, shown
from everwrite.server.search.indexing.documents import ChangedKeys
from everwrite.server.search.indexing.indexer import Indexer
from everwrite.server.search.indexing.source import Source
from everwrite.server.search.querying.query import Query
from everwrite.server.search.schema.definitions import Definition, parse_definition
from everwrite.server.search.steps import Steps

if TYPE_CHECKING:
    from everwrite.crdt.key_map import KeyMap
    from everwrite.replica.store import Store

__all__ = ["Entry", "Indexes"]

logger = logging.getLogger("everwrite.search")

READ_RETRY_SECONDS: Final = 1.0
# After an index was unloaded, doubling from the first to the second.
REBUILD_SECONDS: Final = (15.0, 600.0)
STEPS_PER_MEASUREMENT: Final = 64


@dataclass(slots=True, eq=False)
class Entry:
    """An index of the database with the id `database`. Without an `indexer`, `error` is the reply to its queries."""

    database: int
    name: bytes
    record: bytes
    definition: Definition
    indexer: Indexer | None = None
    error: str = ""
    queries: dict[object, Query] = field(default_factory=dict)
    size_bytes: int = 0
    unmeasured_steps: int = 0
    retry_at: float = 0.0
    backoff_seconds: float = REBUILD_SECONDS[0]


class Indexes:
    """The indexes of the databases that this region's clients can select. `size_bytes` is their estimated memory."""

    def __init__(
        self, store: Store, key_map: Callable[[], KeyMap], bytes_max: int, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.store, self._current_key_map, self._bytes_max, self.clock = store, key_map, bytes_max, clock
        self.key_map = key_map()
        self.entries: dict[tuple[int, bytes], Entry] = {}
        self.changes: ChangedKeys | None = None
        self.size_bytes = 0
        self._by_prefix: dict[bytes, list[Indexer]] = {}
        self._unloading: list[Steps[None]] = []
        self._prefixes: tuple[bytes, ...] = ()

    # -- definitions

    def find(self, database: int, name: bytes) -> Entry | None:
        """An index as the store defines it now. Raises `CommandError` if it cannot be used."""
        record, entry = index_record(self.store, database_number(database), name), self.entries.get((database, name))
        if record != (entry.record if entry else b"") or self._current_key_map() is not self.key_map:
            self.follow(index_records(self.store))
            entry = self.entries.get((database, name))
        if record and entry is None:
            parse_definition(arguments_in(record))
            raise CommandError("ERR the database has moved; nothing was done: select it again")
        return entry

    def follow(self, records: Mapping[tuple[int, bytes], bytes]) -> None:
        """Create and drop indexes to match `index_records`, and retry those that were unloaded."""
        before, self.key_map = self.key_map, self._current_key_map()
        wanted = {
            (database, name): record
            for database in self.key_map.ids
            for (number, name), record in records.items()
            if number == database_number(database)
        }
        dropped = [index for index, entry in self.entries.items() if wanted.get(index) != entry.record]
        for index in dropped:
            self._unload(self.entries.pop(index), "ERR the index was dropped or moved during the query")
        for index in wanted.keys() - self.entries.keys():
            try:
                self.entries[index] = Entry(*index, wanted[index], parse_definition(arguments_in(wanted[index])))
            except CommandError:
                continue  # `find` reports it
        for entry in self.entries.values():
            entry.queries.clear()  # the node calls this regularly, so searched terms do not outlive an erasure
            if entry.indexer is not None and before != self.key_map:
                self._remap(entry.indexer)
            elif entry.indexer is None and (dropped or self.clock() >= entry.retry_at):
                entry.indexer = Indexer(Source(self.store, self.key_map, entry.database, entry.definition))
                entry.retry_at = 0.0
        self._subscribe()

    def _remap(self, indexer: Indexer) -> None:
        old = indexer.source
        indexer.source = new = Source(self.store, self.key_map, old.database, old.definition)
        own = old.definition.prefixes
        edges = [each for each in (*own, *old.key_map.prefixes, *new.key_map.prefixes) if each.startswith(own)]
        if old.prefixes != new.prefixes or any(
            old.key_map.stored(old.database, each) != new.key_map.stored(old.database, each) for each in edges
        ):
            indexer.rescan()

    def _subscribe(self) -> None:
        self._by_prefix = {}
        for indexer in filter(None, (each.indexer for each in self.entries.values())):
            for prefix in indexer.source.prefixes:
                self._by_prefix.setdefault(prefix, []).append(indexer)
        self._prefixes = tuple(self._by_prefix)
        if self._prefixes and self.changes is None:
            self.changes = ChangedKeys(self.store)
        elif not self._prefixes and self.changes is not None:
            self.changes.close()
            self.changes = None

    # -- documents

    def read_changes(self) -> bool:
        """Queue some changed keys. Returns whether more are left."""
        if self.changes is None or not self.changes.lags:
            return False
        stored = self.changes.take(self._prefixes)
        for entry in self.entries.values() if stored is None else ():
            if entry.indexer is not None:
                entry.indexer.rescan()
        for prefix, keys in (stored or {}).items():
            for indexer in self._by_prefix[prefix]:
                indexer.enqueue(indexer.source.keys_among(keys))
        return self.changes.lags

    def catch_up(self, entry: Entry, deadline: float) -> Steps[bool]:
        """Index all that has changed or expired until now. Returns False at the deadline, or if it is unloaded."""
        while self.read_changes():
            yield None
        if (indexer := entry.indexer) is None:
            return False
        now_ms = self.store.wall_ms()
        while True:
            expires = indexer.expire(now_ms)
            target = indexer.handled + len(indexer.queued)
            while entry.indexer is indexer and (indexer.is_scanning or indexer.handled < target):
                if self.clock() >= deadline:
                    return False
                self._step(entry, indexer.step)
                yield None
            if not expires or entry.indexer is not indexer:
                return entry.indexer is indexer

    def update(self, until: float, *, optimize: bool = False) -> bool:
        """Index changes, or `optimize`, until a time of the clock. Returns whether work may be left."""
        while self.read_changes() or self._free_some():
            if self.clock() >= until:
                return True
        now_ms = self.store.wall_ms()
        for index, entry in list(self.entries.items()):
            if (indexer := entry.indexer) is None or self.clock() < entry.retry_at:
                continue
            work = indexer.index.optimize if optimize else indexer.step
            try:
                while entry.indexer and (self._step(entry, work) or (not optimize and indexer.expire(now_ms))):
                    if self.clock() >= until:
                        self.entries[index] = self.entries.pop(index)  # the others come first next time
                        return True
                if entry.indexer and not optimize:
                    entry.error, entry.backoff_seconds = "", REBUILD_SECONDS[0]
            except EverwriteError as error:
                entry.error, entry.retry_at = f"ERR {error}", self.clock() + READ_RETRY_SECONDS
            finally:
                if entry.unmeasured_steps:
                    self.measure(entry)
        return False

    def _step(self, entry: Entry, work: Callable[[], bool]) -> bool:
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
        entry.unmeasured_steps += worked
        if entry.unmeasured_steps >= STEPS_PER_MEASUREMENT:
            self.measure(entry)
        return worked

    # -- memory

    def measure(self, entry: Entry) -> None:
        """Update `size_bytes` after changes of an index. Beyond the budget, the largest index is unloaded."""
        size = 0 if entry.indexer is None else entry.indexer.size_bytes
        self.size_bytes += size - entry.size_bytes
        entry.size_bytes, entry.unmeasured_steps = size, 0
        while self.size_bytes > self._bytes_max:
            largest = max(self.entries.values(), key=lambda each: each.size_bytes)
            problem = (
                f"the index {shown(largest.name)!r} is unloaded, since the indexes exceed the node's index_bytes "
                f"({self._bytes_max >> 20} MiB): raise that, or drop indexes or documents"
            )
            logger.error("%s [event=index_unloaded]", problem)
            self._suspend(largest, f"OOM {problem}")

    def _free_some(self) -> bool:
        """Take a step in freeing an unloaded index. Returns False if none can be taken."""
        for steps in self._unloading:
            if (waits := next(steps, False)) is False:
                self._unloading.remove(steps)
            if not waits:
                return True
        return False

    def _suspend(self, entry: Entry, error: str) -> None:
        self._unload(entry, error)
        entry.retry_at = self.clock() + entry.backoff_seconds
        entry.backoff_seconds = min(2 * entry.backoff_seconds, REBUILD_SECONDS[1])
        self._subscribe()

    def _unload(self, entry: Entry, error: str) -> None:
        if entry.indexer is not None:
            self._unloading.append(entry.indexer.index.dismantle())
        self.size_bytes -= entry.size_bytes
        entry.indexer, entry.error, entry.size_bytes = None, error, 0
