"""The documented methods of a database that its snapshots lack: batches, merging, backups and maintenance."""

from __future__ import annotations

import os
from collections.abc import Buffer, Callable, Collection, Iterable, Iterator, Mapping, MutableMapping
from contextlib import closing, suppress
from itertools import batched
from typing import TYPE_CHECKING, Any

from everwrite.api import expiry, garbage_collection
from everwrite.api.generated_views import Views
from everwrite.api.reads import Reads
from everwrite.bindings import siblings
from everwrite.bindings.access import as_bytes
from everwrite.bindings.postponed_writes import await_room
from everwrite.bindings.write_batch import WriteBatch, recording
from everwrite.crdt.clock import merge
from everwrite.crdt.stability import Stability
from everwrite.crdt.version_vector import VersionVector
from everwrite.errors import LogCutError, ProtocolError, ReadOnlyError, shown_key
from everwrite.replica.repair import read_repair

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.api.snapshot import Snapshot
    from everwrite.feed.consumer import ChangeFeed
    from everwrite.integrity.backup import BackupInfo
    from everwrite.integrity.report import Report

__all__ = ["Operations"]

_DELETED_AT_ONCE = 1000


class Batch(WriteBatch, Views):
    """A `WriteBatch` with the views of all types. Only their writing methods exist, and those return None."""

    __slots__ = ()


for _name, _accessor in vars(Views).items():
    if not _name.startswith("_"):
        setattr(Batch, _name, recording(_accessor))


class Operations(Reads, MutableMapping[bytes, bytes]):
    """A mixin for a store, or for a `WriteHandle`."""

    def _writer(self) -> Database:
        """The store, for an operation that writes, or needs the log. A read-only one raises ReadOnlyError."""
        self._store.check_writer()
        return self._store

    def update(self, other: Any = (), /, **named: bytes) -> None:
        """Write many registers, as `put_many` does. Keys are bytes: keyword arguments are refused with TypeError."""
        self._store.put_many(other)
        if named:
            as_bytes(next(iter(named)))

    def clear(self) -> None:
        """Delete all keys of all types, not atomically. Other stores get the deletes, like any others."""
        store = self._writer()
        for page in batched(store._keys(b""), _DELETED_AT_ONCE, strict=False):
            store.delete_many([key for key, _ in page])

    def batch(self) -> Batch:
        """A batch of operations that take effect together or not at all: `with db.batch() as batch: ...`."""
        return Batch(self._store)

    def resolve(self, key: bytes, value: bytes, context: Mapping[int, int]) -> None:
        """Write a value in the place of those that a context of `siblings` has seen, and of no others.

        Raises Behind when this store lacks some of that, TooManySiblingsError when a hundred others are left, and
        WrongTypeError.
        """
        siblings.resolve(self._writer(), as_bytes(key), as_bytes(value), context)

    def changes(self, since: Mapping[int, int] | Buffer) -> Iterator[bytes]:
        """Yield batches with all that a store whose `applied` is `since` lacks, in an order that it can apply.

        Ends when it has caught up with what is written by then. Falls back to whole states of keys
        when the log was cut (`log_keep_bytes`). Raises ValueError when `since` is no version vector.
        It may also be the result of `VersionVector.to_bytes`; other bytes raise ProtocolError.
        """
        if isinstance(since, Reads) or not isinstance(since, Buffer | Mapping):
            raise TypeError(f"since is {since!r:.80}; it must be the other store's `applied`, or {{}} for everything")
        since = VersionVector.from_bytes(since) if isinstance(since, Buffer) else merge(since)
        store = self._writer()
        store.note_log_reader()
        expiry.repair_all(store)
        store.commit_log()
        while True:
            try:
                with closing(store.open_stream(since)) as stream:
                    while (batch := stream.next_batch(5000, 1 << 20)) is not None:
                        since = stream.sent
                        yield batch
                    return
            except LogCutError:
                held = store.applied
                yield from store.resync_batches(since)
                since = merge(since, held)

    def watch(
        self, prefix: bytes = b"", *, cursor: str | bytes | None = None, snapshot: bool | str = False, database: int = 0
    ) -> ChangeFeed:
        """The changes of keys that begin with `prefix`, including those applied from other stores, from now on.

        `cursor`: resume after an earlier feed's `cursor` instead, of this store or of one that it syncs with.
        `snapshot`: unless it is "never", the feed lists all keys if the cursor is ahead of this store. With True or
        "initial" it also does so without a cursor, and with "when_needed" also if the cursor has expired.
        `database`: the Redis database, in a node's store.

        Raises CursorError for a damaged cursor, and CursorExpiredError if the log was cut behind it (`log_keep_bytes`).

        >>> import tempfile, everwrite
        >>> db = everwrite.open(tempfile.mkdtemp())
        >>> feed = db.watch(b"user/")
        >>> db[b"user/1"] = b"Ada"
        >>> del db[b"user/1"]
        >>> [(change.op, change.key, change.value) for change in feed.poll()]
        [('set', b'user/1', b'Ada'), ('delete', b'user/1', None)]
        >>> db.close()
        """
        from everwrite.feed.cursor import Selection, cursor_text, snapshot_mode
        from everwrite.feed.embedded import watch

        store = self._writer()
        store.note_log_reader()
        return watch(store, Selection(as_bytes(prefix), database), cursor_text(cursor), snapshot_mode(snapshot))

    def apply(self, batch: bytes) -> None:
        """Apply a batch from another store's `changes`; durable on return. Late or repeated ones are harmless.

        Raises GapError when it starts beyond what this store holds, ProtocolError when it is malformed,
        ClockDriftError when its clock is too far ahead, TooLargeError; nothing of it is applied then.
        """
        batch, store = as_bytes(batch), self._writer()
        store.note_log_reader()
        while store.settle(batch):
            pass  # other threads get the store in between
        while True:
            try:
                need = store.apply_batch(batch)
                break
            except ReadOnlyError:
                if not await_room(store, replicated=True):
                    raise
        store.commit_log()
        if need is not None:
            raise ProtocolError(
                f"the batch changes key {shown_key(need.namespace_key[1:])} on top of updates that this store lacks, "
                "although its spans follow: it was not made by `changes` for this store"
            )

    def question(self, keys: Iterable[bytes]) -> bytes:
        """A question for what other stores know of these keys and this one doesn't; their `answer` takes it.

        Several questions, one after the other, are one. Raises TypeError when a key isn't bytes, TooLargeError when it
        is over 64 KiB.
        """
        return read_repair.question(self._writer(), [as_bytes(key) for key in keys])

    def answer(self, question: bytes) -> list[bytes]:
        """What this store knows of the keys that another one's `question` names and that one doesn't.

        For its `join_states`; empty when it knows all. Raises ProtocolError when the question is malformed.
        """
        return read_repair.answer(self._writer(), question)[0]

    def join_states(self, states: list[bytes]) -> int:
        """Join what another store's `answer` gave; durable on return. How many keys it brought news of.

        Single keys get ahead of what `apply` has brought so: `applied` stays as it is. Raises ProtocolError when a
        state is malformed or lacks parts, ClockDriftError when its clock is too far ahead.
        """
        joined = read_repair.join_states(self._writer(), states)
        self._store.commit_log()
        return joined

    def snapshot(self) -> Snapshot:
        """A read-only mapping of what the store holds now; see `Snapshot`. Costs the same for any amount of data.

        >>> import everwrite
        >>> db = everwrite.open("example of a snapshot")
        >>> db[b"key"] = b"before"
        >>> with db.snapshot() as then:
        ...     db[b"key"] = b"after"
        ...     then[b"key"]
        b'before'
        >>> db.close()
        """
        from everwrite.api.snapshot import FrozenDatabase, Snapshot

        return Snapshot(FrozenDatabase.of(self._store))

    def backup(
        self, path: str | os.PathLike[str], *, progress: Callable[[int, int], object] | None = None
    ) -> BackupInfo:
        """Write a copy of what the store holds now to the folder `path`, which must not be there.

        Writing goes on meanwhile; what is written from now on isn't in it. The copy is read back and checked whole.
        `everwrite.restore` makes a store of it; opened as it stands it becomes one, too. Either way a new origin
        begins, since this store goes on with its own.

        `progress` is called with bytes done and bytes in all. Raises BackupError when `path` is there already,
        CorruptionError when a table of this store is damaged, StorageError; `path` is removed again then.

        >>> import everwrite
        >>> db = everwrite.open("example of a backup")
        >>> db[b"key"] = b"value"
        >>> info = db.backup("backup")
        >>> db.close()
        >>> info = everwrite.restore("backup", "restored")
        >>> with everwrite.open("restored") as restored:
        ...     dict(restored)
        {b'key': b'value'}
        """
        from everwrite.integrity.backup import back_up

        return back_up(self._writer(), path, progress)

    def verify(self, *, progress: Callable[[int], object] | None = None) -> Report:
        """Read every file whole and check every checksum and invariant. Writing goes on meanwhile.

        Damage is named in the report, not raised. `progress` is called with the bytes read so far.

        >>> import everwrite
        >>> db = everwrite.open("example of an inspection")
        >>> db[b"key"] = b"value"
        >>> db.verify().ok
        True
        >>> db.close()
        """
        from everwrite.integrity.verify import verify

        return verify(self._writer(), progress)

    def report(self) -> bool:
        """Write into this store's own log how far it holds what others wrote: what `collect` goes by, here and there.

        Durable on return. False: nothing has changed since the last report. `sync` does this for both stores.
        """
        store = self._writer()
        changes = store.user_changes
        if not garbage_collection.write_report(store, changed=changes != store._reported_changes):
            return False
        store._reported_changes = changes
        return True

    def collect(
        self, members: Collection[int] = (), *, wait: bool = True, upto: Mapping[int, int] | None = None
    ) -> Stability:
        """Raise the horizon to what all of `members` are known to hold: what is deleted before it may be dropped.

        `members`: the store ids (`store_id`) of all stores that share this one's keys; this one counts as one of them.
        Each of the others must have reported (`report`), and its report must have come here in its changes. From then
        on, merging all tables (`compact`, or in the background) leaves out keys that were deleted, expired or emptied
        behind the horizon, and what members have counted that was reset; counts of other stores keep a few bytes.

        A store that isn't named, or was restored from an old backup, may come back later: its changes are taken in, it
        gets a resync instead of the log, and what it still has of what was collected is dropped there. An older write
        of its own may show then where a newer delete, which it hadn't seen, would have won.

        It first removes the expired keys that every member has reported as expired.

        Without `wait` it goes by what is on the device already, and the horizon isn't when this returns. If there is a
        version vector `upto`, the horizon isn't raised beyond that. With either, expired keys are left alone.

        Returns what is stable, and what keeps it from being more. The horizon never goes back.

        >>> import everwrite
        >>> db = everwrite.open("example of a collection")
        >>> db[b"key"] = b"value"
        >>> del db[b"key"]
        >>> db.collect().silent
        ()
        >>> db.compact()
        >>> db.close()
        """
        store = self._writer()
        if wait and upto is None:
            with suppress(ReadOnlyError):
                expiry.reap_stable(store, members)
        return garbage_collection.collect(store, members, wait, upto)

    def stats(self) -> dict[str, int]:
        """Counters and sizes by name: keys, tables, bytes of memory, log and files, conflicts, and more."""
        return self._store.statistics()

    def compact(self, *, keep_log: bool = False) -> None:
        """Remove what is overwritten or deleted from all tables, and cut the log to what recovery needs.

        A store that knows of no other replica removes its expired keys first; others do so in `collect`.
        With `keep_log` the log stays as long as `log_keep_bytes` says, for other stores to catch up from.
        Writing goes on meanwhile. Raises StorageError; no data is lost then.
        """
        store = self._writer()
        with suppress(ReadOnlyError):
            expiry.reap_if_alone(store)
        store.compact_all(keep_log)
