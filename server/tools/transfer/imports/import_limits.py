"""Applies `Capacity` to the entries of an import, and reports the keys that the target evicts."""

import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager

import msgpack

from everwrite.errors import ConfigError
from everwrite.server.commands.rdb.values import Entry
from everwrite.server.commands.types.form_table import commands_of, footprint
from everwrite.server.services.backup.capacity import Capacity, Incoming, Load
from everwrite.server.tools.transfer.comparison import batches, difference, lasts_until
from everwrite.server.tools.transfer.connection import Connection
from everwrite.server.tools.transfer.report import Report

__all__ = ["ImportLimits"]


class ImportLimits:
    """The limits of `target`. `allow_eviction` ignores those that evict."""

    def __init__(self, target: Connection, report: Report, allow_eviction: bool) -> None:
        self._target, self._report, self._allow_eviction = target, report, allow_eviction
        self._capacity = capacity = Capacity(target.pipeline, report.warn)
        for number in capacity.evicting(capacity.limits) if allow_eviction else ():
            report.warn(f"the target may evict imported keys to stay within its {capacity.limits[number].setting}")

    @property
    def evicting(self) -> list[int]:
        """The databases whose limit evicts keys; none with `allow_eviction`."""
        return [] if self._allow_eviction else self._capacity.evicting(self._capacity.limits)

    def check(self, entries: Callable[[], Iterable[Entry]], source_bytes: int | None, *, flush: bool) -> None:
        """Raise ConfigError unless the entries fit. They replace their keys, or all keys with `flush`."""
        if self._capacity.is_blind and not self._allow_eviction:
            raise ConfigError(
                "nothing was imported: the cluster may evict keys, and its maxmemory cannot be checked, because the "
                "user may not run INFO. Give the user +info, or add --allow-eviction"
            )

        def incoming() -> Iterator[tuple[int, list[Incoming]]]:
            now_ms = time.time() * 1000
            for database, batch in batches(each for each in entries() if lasts_until(each) > now_ms):
                if self._target.has_database(database):
                    yield database, [*map(_incoming, batch.values())]

        load = Load(incoming, source_bytes, "flush" if flush else "overwrite")
        if shortage := self._capacity.shortage(load, allow_eviction=self._allow_eviction):
            raise ConfigError(f"nothing was imported: {shortage}")

    @contextmanager
    def confirming(self, entries: Iterable[Entry]) -> Iterator[Iterable[Entry]]:
        """Yield the entries to be written, and afterwards report those that the target has evicted.

        A node's count of evictions would not do: it includes other keys, and lacks other shards.
        """
        evicting = self.evicting
        if not evicting:
            yield entries
            return
        written = set[int]()
        with tempfile.TemporaryFile() as names:

            def recorded() -> Iterator[Entry]:
                for entry in entries:
                    if entry.database in evicting:
                        written.add(entry.database)
                        names.write(msgpack.packb((entry.database, entry.key, b"", min(lasts_until(entry), 1 << 62))))
                    yield entry

            yield recorded()
            self.await_evictions(written)
            names.seek(0)
            for database, batch in batches(Entry(*fields) for fields in msgpack.Unpacker(names)):
                self._report_missing(database, [*batch.values()])

    def report_evictions(self, databases: Callable[[], Iterable[int]]) -> None:
        """Report if the target has evicted keys under the limits of `databases()` since the last look."""
        risen = set() if self._allow_eviction else self._capacity.look()
        for number in risen and risen.intersection(databases()):
            setting = self._capacity.limits[number].setting
            self._report.skip(None, f"the target has evicted keys: raise its {setting}, and start over with --flush")

    def await_evictions(self, databases: Collection[int]) -> None:
        """Wait until these databases are within their evicting limits, and report a timeout as a failure."""
        if limit := self._capacity.settle(databases):
            self._report.skip(None, f"the target is still above its {limit.setting}, so it may evict keys: raise it")

    def _report_missing(self, database: int, entries: list[Entry]) -> None:
        replies = self._target.pipeline([(b"EXISTS", entry.key) for entry in entries], database)
        now_ms, setting = int(time.time() * 1000), self._capacity.limits[database].setting
        for entry, exists in zip(entries, map(self._target.checked, replies), strict=True):
            if exists or self._report.has_skipped(entry):
                continue
            if difference(entry, entry._replace(value=None), now_ms):  # it has not expired
                self._report.keys -= 1
                self._report.skip(entry, f"the target has evicted or deleted it: check its {setting}")


def _incoming(entry: Entry) -> Incoming:
    return Incoming(entry.key, footprint(entry), _data(entry), has_ttl=bool(entry.expiry_ms))


def _data(entry: Entry) -> Iterator[bytes]:
    for words in commands_of(entry.key, entry.value or b""):
        yield from (word for word in words[1:] if isinstance(word, bytes))
