"""Keeps an import from overwriting or deleting what an application has written since the import's own writes.

A key's state has the timestamp of its last write. The import knows the timestamp after its last copy, and that of each
key that it has written since, so any newer one is an application's. The cluster stores only the newest of these.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Final, NamedTuple

from everwrite.errors import ConfigError
from everwrite.server.commands.rdb.files import describe
from everwrite.server.commands.rdb.values import Entry
from everwrite.server.control.operations.transfer_records import Activity, Transfer
from everwrite.server.tools.transfer.activity import is_unchanged
from everwrite.server.tools.transfer.comparison import TTLS_DIFFER, batches, difference
from everwrite.server.tools.transfer.connection import Connection
from everwrite.server.tools.transfer.registration import Registration
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner
from everwrite.util.quantities import plural

__all__ = ["OverwriteGuard"]

# Beyond so many keys, the older half of the import's own writes are merged into one timestamp.
REMEMBERED_MAX = 500_000
_KEYS_PER_COMMAND: Final = 1000

Key = tuple[int, bytes]
KeyBatches = Iterable[tuple[int, Sequence[bytes]]]


class Conflict(NamedTuple):
    """A key that an application has changed, and when; 0 if that is not known."""

    entry: Entry
    timestamp: int


class OverwriteGuard:
    """Guards the keys of `target`, unless told to `overwrite` them. `evicting` are the databases that evict keys.

    Its checks raise ConfigError. They pass if the cluster cannot register transfers.
    """

    def __init__(
        self, target: Scanner, registration: Registration, report: Report, evicting: Collection[int], *, overwrite: bool
    ) -> None:
        self._target, self._registration, self._report, self._overwrite = target, registration, report, overwrite
        # The loader has replies outstanding on the target's connection.
        self._connection = Connection(target.connection.endpoint, report.notify)
        survey, earlier = registration.survey, registration.earlier
        self._is_active = survey is not None
        # Later writes of keys, and later deletes, are an application's unless they are in `_own`.
        self._values_until = earlier.progress.values_until if earlier else 0
        self._deletes_until = earlier.progress.writes_until if earlier else 0
        self._own: dict[Key, int] = {}
        # `check_repeat` has found that no write up to this one would be lost.
        self._checked_until = 0
        self._evicts = bool(evicting)
        self._evicting = range(1 << 16) if earlier and earlier.evicts and not evicting else evicting
        self._flushed_ms = survey.flushed_ms if survey else {}
        others = [each for each in survey.transfers if each.kind == "import" and each is not earlier] if survey else []
        # Not the time for which they followed, which would excuse an application's writes for days.
        self._other_copies = [span for each in others for span in _copies_of(each) if span[1] > self._values_until]
        self._was_flushed = any(each.deletes and each.run > self._values_until for each in others)
        self._copied_until = max((last for _, last in _copies_of(earlier)), default=0) if earlier else 0

    def close(self) -> None:
        """Close its connection."""
        self._connection.close()

    def begin(self, *, flush: bool, checkpoint: str = "") -> None:
        """Register the import before its first write."""
        registration = self._registration
        registration.begin(self._target.connection, deletes=flush, evicts=self._evicts, checkpoint=checkpoint)
        self._values_until = max(registration.progress.values_until, self._checked_until)
        self._deletes_until = max(registration.progress.writes_until, self._checked_until)

    def warn_of_lost_deletes(self) -> None:
        """Warn if the cluster no longer knows all keys that have been deleted since the last run."""
        is_guarded = self._registration.earlier is not None and not self._overwrite and not self._was_flushed
        if is_guarded and self._registration.has_lost_deletes(self._deletes_until):
            self._report.warn(
                "the cluster has had more deletes since the last import than it remembers: if an application has "
                "deleted keys or elements of this source, or changed its bitmaps, this import may undo that"
            )

    def check_repeat(self, entries: Callable[[], Iterable[Entry]], source: Callable[[], Activity | None]) -> None:
        """Check all `entries` of a full copy before it begins, if an earlier run may have written them."""
        earlier, survey = self._registration.earlier, self._registration.survey
        if earlier is None or survey is None or self._overwrite:
            return
        # While the source is as it was, the cluster has made any difference.
        peers = earlier.progress.peers if earlier.region == survey.region and not self._was_flushed else []
        compares = bool(peers) and is_unchanged(peers[0], source())
        written, different, started = _Tally(), _Tally(), self._registration.clock()
        for database, batch in batches(entries()):
            if not self._target.connection.has_database(database):
                continue
            keys = [*batch]
            stamps = dict(zip(keys, self._last_writes(database, keys), strict=True))
            newer = {key for key, stamp in stamps.items() if self._is_foreign(database, key, stamp)}
            reads_all = compares and self._may_have_deleted(database)
            for copy in self._target.read(database, keys if reads_all else [*newer]):
                entry, stamp = batch[copy.key], abs(stamps[copy.key])
                if not (reason := difference(entry, copy, int(time.time() * 1000))):
                    continue
                if copy.key in newer:
                    written.add(Conflict(entry, stamp))
                if copy.key in newer or not (reason == TTLS_DIFFER or self._is_copied(stamp)):
                    different.add(Conflict(entry, 0))
        compares = compares and is_unchanged(peers[0], source())
        self._refuse(different if compares else written, "nothing was imported")
        self._checked_until = started
        if not compares:
            self.warn_of_lost_deletes()
        if earlier.progress.state == "cancelled" and next(self._target.key_batches(), None):
            self._report.warn(
                "keys that the source has deleted since the cancelled import stay, unless you add --flush"
            )

    def check_flush(self, key_batches: KeyBatches) -> None:
        """As `check`, for a flush of the source. Keys that an earlier run may have followed count too."""
        values_until, self._values_until = self._values_until, min(self._values_until, self._copied_until or 1 << 63)
        try:
            self.check(key_batches)
        finally:
            self._values_until = values_until

    def check_start_over(self) -> None:
        """Check all keys of the target before --flush deletes them, if the last run was part of a cut-over."""
        earlier = self._registration.earlier
        if earlier is None or not earlier.checkpoint or self._flushed_ms.get(0, 0) >= self._deletes_until >> 16:
            # This is how a test cluster is reset.
            self.warn_of_changes("--flush deletes them")
        elif not self._overwrite:
            self._refuse(self._tally(self._target.key_batches()), "--flush has deleted nothing")

    def warn_of_changes(self, consequence: str) -> None:
        """Warn of all keys of the target that an application has written since the last run."""
        if self._registration.earlier and not self._overwrite and (tally := self._tally(self._target.key_batches())):
            self._report.warn(f"{tally}; {consequence}")

    def check(self, key_batches: KeyBatches) -> None:
        """Check keys, by database, before they are written or deleted."""
        if self._is_active and not self._overwrite:
            self._refuse(self._tally(key_batches), "the import has stopped before changing any of them")

    @contextmanager
    def copying(self, *, only_deletes: bool = False) -> Iterator[None]:
        """Around the writes of any number of keys."""
        registration = self._registration
        registration.lease("deletes" if only_deletes else "copy")
        yield
        registration.progress.writes_until = self._deletes_until = registration.clock()
        if not only_deletes:
            registration.progress.values_until = self._values_until = self._deletes_until
            registration.progress.copied_until = self._copied_until = self._deletes_until
            self._own.clear()
        registration.lease("none")

    @contextmanager
    def writing(
        self, keys: Collection[Key], *, deleted: Collection[Key] = (), later: KeyBatches = ()
    ) -> Iterator[None]:
        """Around the writes of a batch of keys, which it checks first. The `deleted` ones are only deleted.

        A refusal also counts the conflicts among the `later` keys.
        """
        if not self._is_active or not keys:
            yield
            return
        names, progress = defaultdict[int, list[bytes]](list), self._registration.progress
        for database, key in keys:
            if database in self._target.connection.databases:
                names[database].append(key)
        if not self._overwrite and self._tally(names.items(), deleted):
            tally = self._tally(chain(names.items(), later), deleted)
            self._refuse(tally, "the import has stopped before changing any of them")
        self._registration.lease("deletes" if len(deleted) == len(keys) else "all")
        yield
        for database, its in names.items():
            for key, stamp in zip(its, self._last_writes(database, its), strict=True):
                # A key that has expired at once gives 0.
                self._own[database, key] = abs(stamp) or self._own.get((database, key), 0)
                progress.writes_until = max(progress.writes_until, abs(stamp))
                progress.values_until = max(progress.values_until, stamp)
        self._registration.lease("none")
        if len(self._own) > REMEMBERED_MAX:
            median = sorted(self._own.values())[len(self._own) // 2]
            self._own = {key: stamp for key, stamp in self._own.items() if stamp > median}
            self._values_until, self._deletes_until = max(self._values_until, median), max(self._deletes_until, median)

    def _tally(self, key_batches: KeyBatches, deleted: Collection[Key] = ()) -> _Tally:
        tally = _Tally()
        for database, keys in key_batches:
            stamps = self._last_writes(database, keys)
            if not any(stamps):
                continue
            for key, stamp in zip(keys, stamps, strict=True):
                if self._is_foreign(database, key, stamp) and not (stamp < 0 and (database, key) in deleted):
                    tally.add(Conflict(Entry(database, key, None), abs(stamp)))
        return tally

    def _is_foreign(self, database: int, key: bytes, stamp: int) -> bool:
        timestamp = abs(stamp)
        if timestamp <= (self._values_until if stamp > 0 else self._deletes_until):
            return False
        if timestamp <= self._own.get((database, key), 0) or (stamp < 0 and not self._may_have_deleted(database)):
            return False
        return not self._is_copied(timestamp)

    def _is_copied(self, timestamp: int) -> bool:
        return any(first < timestamp <= last for first, last in self._other_copies)

    def _may_have_deleted(self, database: int) -> bool:
        """Whether a missing key means that an application has deleted it. A flush asks for a new copy."""
        return database not in self._evicting and self._flushed_ms.get(database, 0) < self._deletes_until >> 16

    def _last_writes(self, database: int, keys: Sequence[bytes]) -> list[int]:
        connection = self._connection
        connection.databases = self._target.connection.databases
        connection.patience_seconds = self._target.connection.patience_seconds
        groups = [keys[at : at + _KEYS_PER_COMMAND] for at in range(0, len(keys), _KEYS_PER_COMMAND)]
        stamps: list[int] = []
        replies = connection.pipeline([(b"EW.WRITTEN", *each) for each in groups], database) if groups else []
        for group, reply in zip(groups, replies, strict=True):
            if isinstance(reply, list):
                stamps += reply
                continue
            # Some keys cannot share a command, and some cannot be read in this region.
            for single in connection.pipeline([(b"EW.WRITTEN", key) for key in group], database):
                stamps += single if isinstance(single, list) else [0]
                if str(single).startswith("NOPERM") and " to access " not in str(single):
                    self._report.warn("without +ew.written, the import does not notice an application's writes")
        return stamps

    def _refuse(self, tally: _Tally, outcome: str) -> None:
        if not tally:
            return
        # The next run has to find these keys too, although the import has written others since.
        progress, before = self._registration.progress, max(tally.oldest - 1, 0)
        progress.values_until = min(progress.values_until, before)
        progress.writes_until = min(progress.writes_until, before)
        self._registration.revoke()
        raise ConfigError(f"{tally}, so {outcome}. To replace them with the source's, add --overwrite")


def _copies_of(transfer: Transfer) -> list[tuple[int, int]]:
    return [
        (first, last)
        for first, last in (*transfer.spans, (transfer.run, transfer.progress.copied_until))
        if first < last
    ]


class _Tally:
    """Counts conflicts. `oldest` is the lowest timestamp."""

    def __init__(self) -> None:
        self._count, self._first, self.oldest = 0, Entry(0, b"", None), 0

    def add(self, conflict: Conflict) -> None:
        if not self._count:
            self._first, self.oldest = Entry(*conflict.entry[:2], None), conflict.timestamp
        self._count, self.oldest = self._count + 1, min(self.oldest, conflict.timestamp)

    def __bool__(self) -> bool:
        return self._count > 0

    def __str__(self) -> str:
        keys = plural(self._count, "key")
        return f"an application has written or deleted {keys} since the import did, such as {describe(self._first)}"
