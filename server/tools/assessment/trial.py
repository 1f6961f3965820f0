"""Imports each stratum's sample into a scratch store, and extrapolates what it takes there."""

import time
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, fields
from typing import Final

from everwrite.api.database import Database
from everwrite.server.commands.rdb.values import Entry
from everwrite.server.commands.types.form_table import commands_of, footprint
from everwrite.server.tools.assessment.census import Census, Stratum
from everwrite.server.tools.transfer.imports.scratch_server import scratch_store
from everwrite.server.tools.transfer.loader import Loader
from everwrite.server.tools.transfer.report import Report

__all__ = ["Volumes", "refused_code", "try_import"]

_BATCHES_MEASURED: Final = 200
_DAY_MS: Final = 86_400_000
# The length line and line end of an argument.
_FRAMING_BYTES: Final = 7


@dataclass
class Volumes:
    """What one copy of the data takes, in bytes.

    Attributes:
        live: As `maxmemory` counts it.
        tables: After a compaction.
        log, memtables: Written to them by an import.
        replicated: Sent to another region during an import.
        requests: The commands that write it, of which there are `commands`.
        trickled: Sent to another region at the application's rate, where smaller batches compress less.
    """

    live: float = 0
    tables: float = 0
    log: float = 0
    memtables: float = 0
    replicated: float = 0
    requests: float = 0
    commands: float = 0
    trickled: float = 0

    def add(self, other: Volumes, factor: float) -> None:
        """Add a multiple of `other`."""
        for name in (each.name for each in fields(self)):
            setattr(self, name, getattr(self, name) + factor * getattr(other, name))

    @classmethod
    def guess(cls, size: float) -> Volumes:
        """For data of which only the size at the source is known."""
        return cls(size, size, size, size, size, size, size / 200, size)


def try_import(census: Census, batch_changes: int, report: Report) -> Volumes:
    """The volumes of all counted keys. Keys that the store refuses go to `census.skip`.

    `batch_changes` is the number of writes that would share a batch to another region.
    """
    total, unmeasured = Volumes(), 0.0
    report.begin("trying an import")
    for stratum in census.strata.values():
        if sampled := sum(piece.size for piece in stratum.pieces if piece.entry):
            total.add(_measure(stratum, stratum.size / sampled, batch_changes, census), stratum.size / sampled)
        else:
            unmeasured += stratum.size
    total.add(Volumes.guess(unmeasured), 1)
    if (share := unmeasured / (sum(each.size for each in census.strata.values()) or 1)) > 0.01:
        report.warn(f"no values were read of {share:.0%} of the data, so it counts with its size at the source")
    return total


def refused_code(libraries: Iterable[bytes]) -> list[str]:
    """Why an import would leave out some of these function libraries."""
    report = Report(lambda _: None)
    with scratch_store(report.notify, int(time.time() * 1000)) as (_, connection):
        Loader(connection, report).load_code(libraries)
    return [problem["reason"] for problem in report.problems]


class _TrialReport(Report):
    def __init__(self, census: Census, weight: float) -> None:
        super().__init__(lambda _: None)
        self._census, self._weight = census, weight

    def skip(self, entry: Entry | None, reason: str) -> None:
        if entry:
            self._census.skip(entry, reason, self._weight)


def _measure(stratum: Stratum, weight: float, batch_changes: int, census: Census) -> Volumes:
    # Keys that have expired since they were read must count all the same.
    entries = [
        entry._replace(expiry_ms=entry.expiry_ms and entry.expiry_ms + _DAY_MS)
        for piece in sorted(stratum.pieces)
        if (entry := piece.entry)
    ]
    entries.sort(key=lambda entry: entry.database)
    found = _requests(entries)
    report = _TrialReport(census, weight)
    with scratch_store(report.notify, int(time.time() * 1000)) as (store, connection):
        before = store.stats()
        Loader(connection, report).load(entries, empty=True)
        after = store.stats()
        found.log = after["log_appended_bytes"] - before["log_appended_bytes"]
        found.memtables = after["memtable_bytes"] - before["memtable_bytes"]
        found.replicated = sum(map(len, store.changes({})))
        found.trickled = _bytes_per_change(store, batch_changes) * after["local_changes"]
        store.compact()
        found.tables = store.stats()["table_bytes"]
    return found


def _requests(entries: Sequence[Entry]) -> Volumes:
    found = Volumes(live=sum(map(footprint, entries)))
    for entry in entries:
        for words in commands_of(entry.key, entry.value or b"", entry.expiry_ms):
            found.commands += 1
            found.requests += sum(_FRAMING_BYTES + (len(word) if isinstance(word, bytes) else 8) for word in words)
    return found


def _bytes_per_change(store: Database, batch_changes: int) -> float:
    stream, size = store.open_stream({}), 0
    with closing(stream):
        for _ in range(_BATCHES_MEASURED):
            if (batch := stream.next_batch(batch_changes)) is None:
                break
            size += len(batch)
        return size / (stream.changes or 1)
