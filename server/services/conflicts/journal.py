"""The conflict journal: what lost against a concurrent write, with its value, until it is too old or there is too much.

A join notes what it discards (everwrite.bindings.discarded), and this keeps it in a store of its own beside the node's.
Each node has what it has joined itself, as a rule the conflicts of all keys that it holds. Notes are taken before the
store cuts the log from which it would find the same conflicts again after a crash: so none is missed, and one that is
found twice has the same id.

It also keeps the writes that a seal voids. Lost and doubtful ones are exempt from the size limit.
"""

import logging
import shutil
import threading
import time
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import nullcontext, suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

import msgspec
import trio

from everwrite.api.database import open_database
from everwrite.bindings.contents import read_content
from everwrite.bindings.discarded import DOUBTFUL, LOST, OVERRIDE, VOID_RULES, Discarded, notes_bytes, take_notes
from everwrite.crdt.database_keys import client_key
from everwrite.errors import EverwriteError, FormatError, StorageError
from everwrite.replica.store import clock_of
from everwrite.types.json.json_view import ROOT_LOCATION
from everwrite.types.table import types_with
from everwrite.util.resources import is_disk_full

if TYPE_CHECKING:
    from everwrite.api.database import Database
from everwrite.server.common.util.cadence import next_poll, poll_interval

__all__ = ["Conflict", "Journal"]

logger = logging.getLogger("everwrite.journal")

TIDY_SECONDS: Final = 300.0
MEMTABLE_BYTES: Final = 4 << 20
# Of one value that is kept; a larger one is named, and gone.
VALUE_BYTES_MAX: Final = 1 << 20
LOST_BYTES_MAX: Final = 63 << 20
# How long lost writes count as a problem.
LOST_SECONDS: Final = 86_400
VOID_NOTES_AT_ONCE: Final = 1000
LOSSES: Final = (LOST, DOUBTFUL, OVERRIDE)
_PACKED_LOST, _PACKED_DOUBTFUL, _PACKED_OVERRIDE = map(msgspec.msgpack.encode, LOSSES)
BATCH_BYTES: Final = 8 << 20
# What is cut off at once when there is too much, as a part of the limit.
CUT_PART: Final = 0.1


class Conflict(msgspec.Struct, array_like=True, frozen=True):
    """An entry: see `discarded.Discarded`. `bucket`: the prefix whose policy was applied, empty for none."""

    key: bytes
    rule: str
    kind: str
    at_ms: int
    winner: tuple[int, int]
    loser: tuple[int, int]
    value: bytes | None
    loser_value: bytes | None
    bucket: bytes = b""
    left_out: bool = False  # the loser's value, or content, was too large to be kept
    packed: bytes | None = None  # the loser's content, as msgpack: there may be much, and it is rarely looked at
    # When the loser expires, and the fields of a void write, in Unix milliseconds.
    expiry_ms: int | None = None
    field_expiries_ms: tuple[tuple[bytes, int], ...] = ()

    @property
    def content(self) -> tuple[tuple[bytes, bytes], ...] | None:
        """What the key held of another kind than strings, see `discarded.Discarded`."""
        return (
            None if self.packed is None else msgspec.msgpack.decode(self.packed, type=tuple[tuple[bytes, bytes], ...])
        )

    @property
    def id(self) -> str:
        """The loser's dot as 32 hexadecimal digits, its timestamp first: the same on every node.

        One write of a document can lose at several paths, so a checksum of the path is mixed into its origin.
        """
        location = content[0][0] if self.kind in types_with("nested") and (content := self.content) else ROOT_LOCATION
        return f"{self.loser[1]:016x}{self.loser[0] ^ crc32(location) ^ crc32(ROOT_LOCATION):016x}"


class Journal:
    """A node's journal. `bucket_of` gives the bucket of a key, and `names` the region and node of origins.

    Thread-safe. `keep_bytes` 0: nothing is kept.
    """

    def __init__(
        self,
        store: Database,
        folder: Path,
        *,
        keep_seconds: int,
        keep_bytes: int,
        bucket_of: Callable[[bytes], bytes],
        names: Callable[[], Mapping[int, tuple[str, str]]],
    ) -> None:
        # How many were kept since the start, by bucket and rule; and how many values or whole notes weren't.
        self.kept: Counter[tuple[str, str]] = Counter()
        self.left_out = 0
        self._store, self._folder = store, folder
        self._keep_seconds = keep_seconds
        self._keep_bytes = keep_bytes
        self._bucket_of = bucket_of
        self._names = names
        self._lock = threading.Lock()
        self._entries: Database | None = None
        self._bytes = self._lost_bytes = 0
        self._lost: Counter[tuple[int, str, bool, int]] = Counter()  # by Unix minute, rule, `left_out` and origin
        if keep_bytes:
            try:
                self._entries = self._open(folder)
            except FormatError:
                raise
            except StorageError as error:
                if is_disk_full(error):
                    raise
                # What it had is for people to look at; the node must serve all the same.
                aside = folder.with_name(f"{folder.name}.damaged-{int(time.time())}")
                logger.error(
                    "the conflict journal is damaged, and goes to %s: %s [event=journal_damaged]", aside, error
                )
                with suppress(OSError, StorageError):
                    folder.rename(aside)
                    self._entries = self._open(folder)
            store.maintenance.before_flush = self.take

    @property
    def database(self) -> Database | None:
        """The journal's own store, while it is open."""
        return self._entries

    def _open(self, folder: Path) -> Database:
        entries = open_database(
            folder, "always", memtable_bytes=MEMTABLE_BYTES, block_cache_bytes=MEMTABLE_BYTES, log_keep_bytes=0,
            background=False, max_clock_drift_ms=1 << 48,  # never replicated, so its clock may be ahead
            table_bytes=0,  # it is small, and has to survive a rollback
        )  # fmt: skip
        entries.disk.logs = False
        entries.disk.checks_local = False  # an election waits until the writes that it rolls back are kept
        try:
            self._measure(entries)
        except StorageError:
            entries.close()
            raise
        return entries

    def _measure(self, entries: Database) -> None:
        self._bytes = self._lost_bytes = 0
        lost: Counter[tuple[int, str, bool, int]] = Counter()
        for _, entry in entries.scan():
            self._bytes += len(entry)
            if (conflict := _lost_write(entry)) is not None:
                self._lost_bytes += len(entry)
                lost[conflict.at_ms // 60_000, conflict.rule, conflict.left_out, conflict.loser[0]] += 1
        self._lost = lost

    async def run(self) -> None:
        """Take notes now and then, until cancelled."""
        tidied_at, busy = trio.current_time(), True
        while self._entries is not None:
            await next_poll(poll_interval(busy=busy))
            if busy := notes_bytes(self._store) > 0:
                await trio.to_thread.run_sync(self.take)
            if trio.current_time() >= tidied_at + TIDY_SECONDS:
                tidied_at = trio.current_time()
                await trio.to_thread.run_sync(self.tidy)

    def take(self) -> None:
        """Keep what was noted since the last time, durably."""
        with self._lock:
            if self._entries is None:
                return
            notes, left_out = take_notes(self._store)
            self.left_out += left_out
            # A journal on a full disk must not keep the node from anything.
            if self._store.disk.is_critical:
                self.left_out += len(notes)
                return
            try:
                self._keep(notes)
            except EverwriteError:
                self.left_out += len(notes)

    def keep_void(self, rule: str, notes: Iterable[Discarded]) -> None:
        """Durably keep writes that are about to be rolled back. Raises StorageError if that fails for lost ones."""
        rest = iter(notes)
        with self._lock:
            if self._entries is None:
                self._lost.update(
                    (note.at_ms // 60_000, rule, True, note.loser[0]) for note in (rest if rule in LOSSES else ())
                )
                return
            try:
                while some := list(islice(rest, VOID_NOTES_AT_ONCE)):
                    self._keep(some)
            except EverwriteError:
                if rule in LOSSES:
                    raise
                self.left_out += 1

    def lost_origins(self, default_region: str) -> dict[str, set[int]]:
        """The origins of the `LOSSES`, by region. Those without a name count for `default_region`."""
        names, found = self._names() if self._lost else {}, dict[str, set[int]]()
        for *_, origin in list(self._lost):
            found.setdefault(names[origin][0] if origin in names else default_region, set()).add(origin)
        return found

    def recently_lost(self, *rules: str, origins: Container[int] | None = None) -> tuple[int, int]:
        """The number of entries with some of the `LOSSES` within `LOST_SECONDS`, and of those without a value."""
        since = (self._store.now_ms() - 1000 * LOST_SECONDS) // 60_000
        recent = [
            (count, left_out)
            for (minute, rule, left_out, origin), count in list(self._lost.items())
            if minute >= since and rule in rules and (origins is None or origin in origins)
        ]
        return sum(count for count, _ in recent), sum(count for count, left_out in recent if left_out)

    def tidy(self) -> None:
        """Give back the room of what has expired or was cut off."""
        with self._lock, suppress(StorageError):
            trusted_ms, system_ms, _ = clock_of(self._store).read()
            # The entries expire by the system clock, which is wrong while the node holds back a step.
            if self._entries is None or trusted_ms != system_ms:
                return
            while self._entries.reap_expired(1000):
                pass
            figures = self._entries.statistics()
            if figures["table_bytes"] > 2 * self._bytes + MEMTABLE_BYTES:
                # Nobody else has a copy, so nobody has to hear of what was deleted.
                self._entries.raise_horizon(self._entries.applied)
                self._entries.compact()

    def shred(self, chosen: Callable[[bytes], bool]) -> None:
        """Drop the entries of the `chosen` keys, and the bytes of all dropped entries. Raises StorageError."""
        self.take()
        with self._lock:
            if (entries := self._entries) is None:
                if not self._keep_bytes:
                    shutil.rmtree(self._folder, ignore_errors=True)  # of a time when the journal was on
                return
            names = [name for name, entry in entries.scan() if chosen(msgspec.msgpack.decode(entry, type=Conflict).key)]
            for at in range(0, len(names), VOID_NOTES_AT_ONCE):
                with entries.batch() as batch:
                    for name in names[at : at + VOID_NOTES_AT_ONCE]:
                        batch.delete(name)
            while entries.reap_expired(1000, defer_foreign=False):
                pass
            entries.raise_horizon(entries.applied)
            entries.compact_all()
            self._measure(entries)

    def _keep(self, notes: list[Discarded]) -> None:
        assert self._entries is not None
        fresh: dict[bytes, Conflict] = {}
        for note in notes:
            bucket = self._bucket_of(note.key)
            packed = None if note.content is None else msgspec.msgpack.encode(note.content)
            conflict = Conflict(*note[:-2], bucket, packed=packed, expiry_ms=note.expiry_ms)
            if len(note.value or b"") > VALUE_BYTES_MAX:
                conflict = msgspec.structs.replace(conflict, value=None)
            bytes_max = LOST_BYTES_MAX if note.rule in LOSSES else VALUE_BYTES_MAX
            if len(note.loser_value or b"") > bytes_max:
                self.left_out += 1
                conflict = msgspec.structs.replace(conflict, loser_value=None, left_out=True)
            elif note.kind != "string" and (packed is None or (note.rule in VOID_RULES and len(packed) > bytes_max)):
                self.left_out += 1
                conflict = msgspec.structs.replace(conflict, packed=None, left_out=True)
            if note.rule in VOID_RULES and not conflict.left_out:
                # Notes of overrides cannot be made again, so damage in their keys must not drop them.
                with suppress(EverwriteError) if note.rule == OVERRIDE else nullcontext():
                    conflict = self._with_ttls(conflict, note)
            fresh.setdefault(bytes.fromhex(conflict.id), conflict)
        known = self._entries.get_many(list(fresh))
        added = [conflict for conflict, before in zip(fresh.values(), known, strict=True) if before is None]
        while added:
            size, lost = 0, []
            with self._entries.batch() as batch:
                while added and size < BATCH_BYTES:
                    conflict = added.pop()
                    entry = msgspec.msgpack.encode(conflict)
                    size += len(entry)
                    batch.put(bytes.fromhex(conflict.id), entry, ttl=self._keep_seconds or None)
                    self.kept[conflict.bucket.decode(errors="replace"), conflict.rule] += 1
                    if conflict.rule in LOSSES:
                        lost.append((conflict, len(entry)))
            self._bytes += size
            self._lost_bytes += sum(length for _, length in lost)
            self._lost.update((each.at_ms // 60_000, each.rule, each.left_out, each.loser[0]) for each, _ in lost)
        if self._bytes - self._lost_bytes > self._keep_bytes:
            self._cut()

    def _with_ttls(self, conflict: Conflict, note: Discarded) -> Conflict:
        """Add the TTLs of a key that has yet to be rolled back, or those that an override has left."""
        content = read_content(self._store, note.key)
        fields = tuple(content.field_expiries_ms.items())
        if fields and len(conflict.packed or b"") + len(msgspec.msgpack.encode(fields)) > LOST_BYTES_MAX:
            self.left_out += 1
            return msgspec.structs.replace(conflict, packed=None, left_out=True)
        # A key that has expired since the note was taken must not come back without a TTL.
        expired = note.rule != OVERRIDE and content.kind == "none" and (note.content or note.loser_value is not None)
        expiry_ms = note.at_ms if expired else content.expiry_ms
        return msgspec.structs.replace(conflict, expiry_ms=expiry_ms, field_expiries_ms=fields)

    def _cut(self) -> None:
        """Drop the oldest entries until there is room again."""
        assert self._entries is not None
        goal = int(self._keep_bytes * (1 - CUT_PART))
        # What has expired meanwhile isn't there any more, and counts no longer.
        self._measure(self._entries)
        with self._entries.batch() as batch:
            for name, entry in self._entries.scan():
                if self._bytes - self._lost_bytes <= goal:
                    break
                if _lost_write(entry) is None:
                    self._bytes -= len(entry)
                    batch.delete(name)

    # -- what people ask --------------------------------------------------------------------------

    def find(
        self,
        *,
        prefix: bytes = b"",
        region: str | None = None,
        rule: str | None = None,
        since_ms: int = 0,
        until_ms: int | None = None,
        limit: int = 100,
        looks: int | None = None,
    ) -> list[Conflict]:
        """The newest conflicts, first those whose loser was written last; `looks`: only among so many of the newest.

        Of keys that begin with `prefix`, whose loser was written in `region`, and resolved since and until so many ms
        of Unix time.
        """
        names = self._names() if region is not None else {}
        found: list[Conflict] = []
        for conflict in islice(self._newest(), looks):
            if (
                (client_key(conflict.key).startswith(prefix) or conflict.key.startswith(prefix))
                and (rule is None or conflict.rule == rule)
                and (region is None or names.get(conflict.loser[0], ("", ""))[0] == region)
                and since_ms <= conflict.at_ms
                and (until_ms is None or conflict.at_ms < until_ms)
            ):
                found.append(conflict)
                if len(found) == limit:
                    break
        return found

    def get(self, name: str) -> Conflict | None:
        """The conflict with this id; None when it isn't there, or no more."""
        try:
            entry = self._entries.get(bytes.fromhex(name)) if self._entries is not None else None
        except ValueError:
            return None
        return None if entry is None else msgspec.msgpack.decode(entry, type=Conflict)

    def _newest(self) -> Iterator[Conflict]:
        if self._entries is not None:
            for _, entry in self._entries.scan(reverse=True):
                yield msgspec.msgpack.decode(entry, type=Conflict)

    def shown(self, conflict: Conflict, *, whole: bool = False) -> dict[str, Any]:
        """A conflict for people: who wrote what, and when; with the `content` of what lost if `whole`."""
        names = self._names()

        def write(dot: tuple[int, int], value: bytes | None) -> dict[str, Any]:
            region, node = names.get(dot[0], (None, None))
            return {
                "region": region, "node": node, "at_ms": dot[1] >> 16, "origin": f"{dot[0]:016x}",
                "timestamp": str(dot[1]), "value": value,
            }  # fmt: skip

        return {
            "id": conflict.id,
            "key": conflict.key,
            "rule": conflict.rule,
            "type": conflict.kind,
            "resolved_ms": conflict.at_ms,
            "winner": write(conflict.winner, conflict.value),
            "loser": write(conflict.loser, conflict.loser_value),
            "value_left_out": conflict.left_out,
            **({"expiry_ms": conflict.expiry_ms} if conflict.expiry_ms else {}),
            **({"field_expiries_ms": conflict.field_expiries_ms} if whole and conflict.field_expiries_ms else {}),
            **({"content": conflict.content} if whole else {}),
        }

    def statistics(self) -> dict[str, int]:
        """How much there is."""
        entries = 0 if self._entries is None else len(self._entries)
        return {
            "journal_entries": entries,
            "journal_bytes": self._bytes,
            "journal_left_out_total": self.left_out,
            "journal_lost_keys": self.recently_lost(*LOSSES)[0],
        }

    def close(self) -> None:
        """Keep the last notes, and close."""
        with suppress(EverwriteError):
            self.take()
        with self._lock:
            entries, self._entries = self._entries, None
            if entries is not None:
                self._store.maintenance.before_flush = None
                entries.close()


def _lost_write(entry: bytes) -> Conflict | None:
    # Decoding every entry would slow down each start.
    if _PACKED_LOST not in entry and _PACKED_DOUBTFUL not in entry and _PACKED_OVERRIDE not in entry:
        return None
    conflict = msgspec.msgpack.decode(entry, type=Conflict)
    return conflict if conflict.rule in LOSSES else None
