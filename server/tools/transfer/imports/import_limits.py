"""Applies `Capacity` to the entries of an import, and warns of the keys that the target evicts."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager

import msgpack

from everwrite.errors import ConfigError
from everwrite.server.commands.rdb.files import describe
from everwrite.server.commands.rdb.values import Entry
from everwrite.server.commands.types.form_table import commands_of, footprint
from everwrite.server.services.backup.capacity import Capacity, Incoming, Load
from everwrite.server.tools.transfer.comparison import batches, difference, lasts_until
from everwrite.server.tools.transfer.connection import Connection
from everwrite.server.tools.transfer.report import Report
from everwrite.util.quantities import plural

__all__ = ["ImportLimits"]


class ImportLimits:
    """The limits of `target`. `allow_eviction` ignores those that evict."""

    def __init__(self, target: Connection, report: Report, allow_eviction: bool) -> None:
        self._target, self._report, self._allow_eviction = target, report, allow_eviction
        self._capacity = capacity = Capacity(target.pipeline, report.warn)
        for number in capacity.evicting(capacity.limits) if allow_eviction else ():
            report.warn(f"the target may evict imported keys to stay within its {capacity.limits[number].setting}")

    def check(self, entries: Callable[[], Iterable[Entry]], source_bytes: int | None, *, flush: bool) -> None:
        """Raise ConfigError if the target would refuse entries. They replace their keys, or all keys with `flush`."""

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
        """Yield the entries to be written, and afterwards warn of those that the target has evicted.

        A node's count of evictions would not do: it includes other keys, and lacks other shards.
        """
        evicting = self._watched()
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
            missing = self._missing(Entry(*fields) for fields in msgpack.Unpacker(names))
            if first := next(missing, None):
                keys, setting = (
                    plural(1 + sum(1 for _ in missing), "key"),
                    self._capacity.limits[first.database].setting,
                )
                self._report.warn(
                    f"the target has evicted or deleted {keys} of this import, such as {describe(first)}: to keep all "
                    f"keys, raise its {setting} and repeat the import"
                )

    def counters(self) -> dict[str, int]:
        """The evictions under each evicting limit at the last look, by the node's run ID and the setting."""
        return {self._counter_name(number): self._capacity.limits[number].evicted for number in self._watched()}

    def resume(self, counters: dict[str, int]) -> None:
        """Make the `counters` of an earlier run the baseline of `report_evictions`."""
        limits = self._capacity.limits
        for number, limit in limits.items():
            limits[number] = limit._replace(evicted=counters.get(self._counter_name(number), limit.evicted))
        if counters.keys() != self.counters().keys() and not self._allow_eviction:
            self._report.warn("the target's node or limits have changed: only --verify finds keys evicted meanwhile")

    def report_evictions(self, databases: Callable[[], Iterable[int]]) -> None:
        """Warn if the target has evicted keys under the limits of `databases()` since the last look."""
        risen = set() if self._allow_eviction else self._capacity.look()
        for number in risen and risen.intersection(databases()):
            setting = self._capacity.limits[number].setting
            self._report.warn(
                f"the target has evicted keys: to keep all, raise its {setting} and start over with --flush"
            )

    def await_evictions(self, databases: Collection[int]) -> None:
        """Wait until these databases are within their evicting limits, and warn after a timeout."""
        if limit := self._capacity.settle(databases):
            self._report.warn(f"the target is still above its {limit.setting}, so it may evict more keys")

    def _watched(self) -> list[int]:
        return [] if self._allow_eviction else self._capacity.evicting(self._capacity.limits)

    def _counter_name(self, database: int) -> str:
        return f"{self._target.server_info.get('run_id', '')}/{self._capacity.limits[database].setting}"

    def _missing(self, entries: Iterable[Entry]) -> Iterator[Entry]:
        for database, batch in batches(entries):
            replies = self._target.pipeline([(b"EXISTS", key) for key in batch], database)
            now_ms = int(time.time() * 1000)
            for entry, exists in zip(batch.values(), map(self._target.checked, replies), strict=True):
                if (
                    not exists
                    and not self._report.has_skipped(entry)
                    and difference(entry, entry._replace(value=None), now_ms)
                ):
                    yield entry


def _incoming(entry: Entry) -> Incoming:
    return Incoming(entry.key, footprint(entry), _data(entry), has_ttl=bool(entry.expiry_ms))


def _data(entry: Entry) -> Iterator[bytes]:
    for words in commands_of(entry.key, entry.value or b""):
        yield from (word for word in words[1:] if isinstance(word, bytes))
