"""Keeps an import from overwriting or deleting what it has not written itself.

A key's state has the timestamp of its last write. An import that follows its source notes that of each key that it
writes, so any newer one is an application's. The cluster stores only the newest of these, for later runs.
A key from before the last copy is the import's only if an earlier copy has written it.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Final
from zlib import crc32

from everwrite.errors import ConfigError
from everwrite.server.commands.rdb.files import describe
from everwrite.server.commands.rdb.values import Entry
from everwrite.server.control.operations.transfer_records import Activity, Transfer
from everwrite.server.tools.transfer.activity import is_unchanged
from everwrite.server.tools.transfer.comparison import TTLS_DIFFER, batches, difference, library_name
from everwrite.server.tools.transfer.connection import Connection
from everwrite.server.tools.transfer.key_set import KeySet
from everwrite.server.tools.transfer.registration import Registration
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner
from everwrite.util.quantities import plural

__all__ = ["OverwriteGuard"]

_KEYS_PER_COMMAND: Final = 1000
_ADVICE: Final = "To replace them with the source's, add --overwrite"

Key = tuple[int, bytes]
KeyBatches = Iterable[tuple[int, Sequence[bytes]]]


class OverwriteGuard:
    """Guards the keys of `target`, unless told to `overwrite` them. `evicting` are the databases that evict keys.

    Its checks raise ConfigError. If the cluster cannot register transfers, only `check_copy` works, by values.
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
        self._own = KeySet()
        self._libraries = earlier.progress.libraries if earlier else []
        # `check_copy` has found that no write up to this one would be lost.
        self._checked_until = 0
        self._evicts = bool(evicting)
        self._evicting = range(1 << 16) if earlier and earlier.evicts and not evicting else evicting
        self._flushed_ms = survey.flushed_ms if survey else {}
        others = [each for each in survey.transfers if each.kind == "import" and each is not earlier] if survey else []
        # Not the time for which they followed, which would excuse an application's writes for days.
        self._other_copies = [span for each in others for span in _copies_of(each) if span[1] > self._values_until]
        self._was_flushed = any(each.deletes and each.run > self._values_until for each in others)
        self._copies = _copies_of(earlier) if earlier else []
        self._copied_until = max((last for _, last in self._copies), default=0)
        self._copied_from = max((first for first, _ in self._copies), default=earlier.run if earlier else 0)

    def close(self) -> None:
        """Close its connection and its temporary file."""
        with self._own:
            self._connection.close()

    def begin(self, *, flush: bool, checkpoint: str = "") -> None:
        """Register the import before its first write."""
        registration = self._registration
        registration.begin(self._target.connection, deletes=flush, evicts=self._evicts, checkpoint=checkpoint)
        registration.progress.libraries = self._libraries
        self._values_until = max(registration.progress.values_until, self._checked_until)
        self._deletes_until = max(registration.progress.writes_until, self._checked_until)

    def check_lost_deletes(self) -> None:
        """Refuse if the cluster no longer knows all keys that have been deleted since the last run."""
        is_guarded = self._registration.earlier is not None and not self._overwrite and not self._was_flushed
        if is_guarded and self._registration.has_lost_deletes(self._deletes_until):
            self._report.refuse(
                "the cluster has had more deletes since the last import than it remembers: if an application has "
                "deleted keys or elements of this source, or changed its bitmaps, this import may undo that"
            )

    def check_libraries(
        self, codes: Collection[bytes], deleted: Collection[bytes] = (), *, flush: bool = False
    ) -> None:
        """Check that the function libraries `codes`, and the `deleted` names, replace none of an application."""
        present = self._target.libraries() if codes or deleted else {}
        own = {crc32(code) for code in codes} | {crc32(code) for code in present.values()}.intersection(self._libraries)
        for name in () if self._overwrite or flush else (*map(library_name, codes), *deleted):
            if name in present and crc32(present[name]) not in own:
                raise ConfigError(
                    f"the cluster has another function library {name.decode()}, so the import has stopped. {_ADVICE}"
                )
        self._registration.progress.libraries = self._libraries = sorted(own)

    def check_copy(self, entries: Callable[[], Iterable[Entry]], source: Callable[[], list[Activity]]) -> None:
        """Check all `entries` of a full copy before it begins."""
        earlier, survey, target = self._registration.earlier, self._registration.survey, self._target
        started = self._registration.clock()
        # A region can forward the writes of keys that it does not list.
        has_keys = target.connection.residency_warning or next(target.key_batches(), None)
        if not (self._copies if self._overwrite else earlier or has_keys):
            return
        # While the source is as it was, the cluster has made any difference.
        is_same_place = earlier and survey and earlier.region == survey.region and not self._was_flushed
        peers = earlier.progress.peers if earlier and is_same_place else []
        compares = is_unchanged(peers, source())
        written, different = _Tally(), _Tally()
        with KeySet() as seen:
            for database, batch in batches(entries()):
                if target.connection.has_database(database):
                    if not self._overwrite:
                        self._compare(database, batch, written, different if compares else None)
                    seen.add_new(database, batch if self._copies else ())
            compares = compares and is_unchanged(peers, source())
            self._refuse(different if compares else written, "nothing was imported")
            if not compares:
                self.check_lost_deletes()
                self._check_leftovers(seen)
        self._checked_until = started

    def _compare(self, database: int, batch: dict[bytes, Entry], written: _Tally, different: _Tally | None) -> None:
        """Count the keys that differ and are not the import's in `written`, and all that differ in `different`."""
        keys = [*batch]
        if not self._is_active:
            for copy in self._target.read_present(database, keys):
                if copy.value is not None and difference(batch[copy.key], copy, int(time.time() * 1000)):
                    written.add(copy, is_older=True)
            return
        stamps = dict(zip(keys, self._last_writes(database, keys), strict=True))
        older = {key for key, stamp in stamps.items() if self._is_older(database, key, stamp)}
        foreign = older.union(key for key, stamp in stamps.items() if self._is_newer(database, key, stamp))
        reads_all = different is not None and self._may_have_deleted(database)
        for copy in self._target.read_present(database, keys if reads_all else [*foreign]):
            stamp = stamps[copy.key]
            if not (reason := difference(batch[copy.key], copy, int(time.time() * 1000))):
                continue
            if copy.key in foreign:
                written.add(copy, is_older=copy.key in older or not self._registration.earlier)
            if different is not None and (copy.key in foreign or not (reason == TTLS_DIFFER or self._was_reset(stamp))):
                different.add(copy, is_older=copy.key in older)

    def _check_leftovers(self, seen: KeySet) -> None:
        """Refuse a repeated copy after which the keys that its source has deleted meanwhile would stay."""
        leftovers = _Tally()
        for database, listed in self._target.key_batches() if self._copies else ():
            keys = seen.add_new(database, listed)
            for key, stamp in zip(keys, self._last_writes(database, keys), strict=True):
                if 0 < stamp <= self._values_until and not self._is_older(database, key, stamp):
                    leftovers.add(Entry(database, key, None))
        if leftovers:
            self._report.refuse(
                f"the source no longer has {plural(leftovers.count, 'key')} of its last import, such as "
                f"{leftovers.example}, which would stay: start over with --flush, unless the cluster is in use"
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
    def copying(self, *, only_deletes: bool = False, noted: bool = False) -> Iterator[None]:
        """Around the writes of any number of keys. Unless they are `noted`, all writes meanwhile count as its own."""
        registration, progress = self._registration, self._registration.progress
        started = registration.clock()
        registration.lease("deletes" if only_deletes else "copy")
        yield
        progress.writes_until = registration.clock()
        self._deletes_until = started if noted else progress.writes_until
        if not only_deletes:
            progress.values_until = progress.copied_until = self._copied_until = progress.writes_until
            self._values_until, self._copied_from = self._deletes_until, registration.run
            self._copies.append((registration.run, self._copied_until))
        registration.lease("none")

    def note(self, key_batches: KeyBatches) -> list[int]:
        """Remember the timestamps of keys that the import has just written, and return them."""
        stamps = []
        for database, keys in key_batches if self._is_active else ():
            for key, stamp in zip(keys, self._last_writes(database, keys), strict=True):
                if stamp:  # a key that has expired at once has none
                    self._own.put(database, key, abs(stamp))
                    stamps.append(stamp)
        return stamps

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
        if not self._overwrite and self._tally(names.items(), deleted, with_older=True):
            tally = self._tally(chain(names.items(), later), deleted, with_older=True)
            self._refuse(tally, "the import has stopped before changing any of them")
        self._registration.lease("deletes" if len(deleted) == len(keys) else "all")
        yield
        for stamp in self.note(names.items()):
            progress.writes_until = max(progress.writes_until, abs(stamp))
            progress.values_until = max(progress.values_until, stamp)
        self._registration.lease("none")

    def _tally(self, key_batches: KeyBatches, deleted: Collection[Key] = (), *, with_older: bool = False) -> _Tally:
        tally = _Tally()
        for database, keys in key_batches:
            stamps = self._last_writes(database, keys)
            if not any(stamps):
                continue
            for key, stamp in zip(keys, stamps, strict=True):
                if self._is_newer(database, key, stamp) and not (stamp < 0 and (database, key) in deleted):
                    tally.add(Entry(database, key, None), abs(stamp))
                elif with_older and self._is_older(database, key, stamp):
                    tally.add(Entry(database, key, None), is_older=True)
        return tally

    def _is_newer(self, database: int, key: bytes, stamp: int) -> bool:
        """Whether another client has written or deleted a key since the import did."""
        until = self._values_until if stamp > 0 else self._deletes_until
        if abs(stamp) <= until or abs(stamp) <= self._own.stamp_of(database, key):
            return False
        return stamp > 0 or (self._may_have_deleted(database) and not self._was_reset(stamp))

    def _is_older(self, database: int, key: bytes, stamp: int) -> bool:
        """Whether another client has written a key before the import's last copy."""
        is_copied = any(first < stamp <= last for first, last in self._copies)
        return 0 < stamp <= self._copied_from and not is_copied and not self._own.stamp_of(database, key)

    def _was_reset(self, stamp: int) -> bool:
        """Whether it is a delete by the --flush of another import."""
        return any(first < -stamp <= last for first, last in self._other_copies)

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
                if str(single).startswith("NOPERM") and " to access " not in str(single) and not self._overwrite:
                    self._report.refuse("without +ew.written, the import may replace the cluster's own keys")
        return stamps

    def _refuse(self, tally: _Tally, outcome: str) -> None:
        if not tally:
            return
        # The next run has to find these keys too, although the import has written others since.
        progress = self._registration.progress
        progress.values_until = min(progress.values_until, tally.oldest - 1)
        progress.writes_until = min(progress.writes_until, tally.oldest - 1)
        self._registration.revoke()
        raise ConfigError(f"{tally}, so {outcome}. {_ADVICE}")


def _copies_of(transfer: Transfer) -> list[tuple[int, int]]:
    return [
        (first, last)
        for first, last in (*transfer.spans, (transfer.run, transfer.progress.copied_until))
        if first < last
    ]


class _Tally:
    """Counts keys. `oldest` is the lowest timestamp that was given."""

    def __init__(self) -> None:
        self.count, self.example, self.oldest, self._has_older = 0, "", 1 << 63, False

    def add(self, entry: Entry, timestamp: int = 1 << 63, *, is_older: bool = False) -> None:
        self.count, self.example = self.count + 1, self.example or describe(entry)
        self.oldest, self._has_older = min(self.oldest, timestamp), self._has_older or is_older

    def __bool__(self) -> bool:
        return self.count > 0

    def __str__(self) -> str:
        keys = plural(self.count, "key")
        if self._has_older:
            return f"the source would replace {keys} that the cluster already has, such as {self.example}"
        return f"an application has written or deleted {keys} since the import did, such as {self.example}"
