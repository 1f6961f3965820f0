"""The embedded database: a mutable mapping of bytes, with counters, sets and maps beside it.

>>> import tempfile, everwrite
>>> db = everwrite.open(tempfile.mkdtemp())
>>> db[b"greeting"] = b"hello"
>>> db.counter(b"visits").increment()
1
>>> db.set(b"tags").add(b"blue")
>>> sorted(db)
[b'greeting', b'visits']
>>> db.close()
"""

from __future__ import annotations

import operator
import os
import re
from collections.abc import (
    Callable,
    Collection,
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    Mapping,
    MutableMapping,
    Sequence,
    ValuesView,
)
from contextlib import suppress
from datetime import timedelta
from itertools import islice
from typing import TYPE_CHECKING, Any, NoReturn, SupportsIndex

from everwrite.api import expiry, garbage_collection
from everwrite.api.bloom_view import BloomFilter
from everwrite.api.json_views import Document
from everwrite.api.ordered_views import BoundedCounter, SequenceView, SortedSet
from everwrite.api.register_views import Flag, HyperLogLog, MaxRegister, MinRegister, MultiRegister
from everwrite.bindings import access, contents, explain, siblings
from everwrite.bindings.mapping import StoreMapping
from everwrite.bindings.postponed_writes import await_room
from everwrite.bindings.write_batch import WriteBatch
from everwrite.crdt.clock import merge
from everwrite.crdt.stability import Stability
from everwrite.crdt.version_vector import VersionVector
from everwrite.errors import (
    ClosedError,
    LogCutError,
    NotAnIntegerError,
    OverflowError,
    ProtocolError,
    ReadOnlyError,
    StorageError,
    shown_key,
)
from everwrite.fs.files import Files
from everwrite.replica.identity import AskPeers
from everwrite.replica.repair import read_repair
from everwrite.replica.store import Store
from everwrite.storage.checked_table import is_unreadable_table
from everwrite.util.resources import default_bytes

if TYPE_CHECKING:
    from everwrite.api.snapshot import Snapshot
    from everwrite.feed.consumer import ChangeFeed
    from everwrite.integrity.backup import BackupInfo
    from everwrite.integrity.report import Report

__all__ = ["Counter", "Database", "MapView", "SetView", "open_database"]

_PAGE = 1000
_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")


def _key(key: object) -> bytes:
    if isinstance(key, bytes):
        return key
    hint = "encode text first, as in key.encode()" if isinstance(key, str) else "convert it with bytes(...)"
    raise TypeError(f"keys, values and elements are bytes, not {type(key).__name__}: {hint}")


class Counter:
    """A counter: increments of all stores add up, each exactly once. Made by `Database.counter`.

    A reset takes away the increments that it has seen, and no others.
    """

    WRITES = ("increment", "decrement", "reset")

    def __init__(self, store: Store, key: bytes) -> None:
        self._store = store
        self.key = key

    def increment(self, n: int = 1) -> int:
        """Add `n`; returns the new value.

        Raises WrongTypeError when the key holds a set or map, NotAnIntegerError when it holds
        other text, OverflowError when the result would leave 64 bits.
        """
        return access.increment(self._store, self.key, _int64(n))

    def decrement(self, n: int = 1) -> int:
        """Subtract `n`; returns the new value. Raises as `increment`."""
        return self.increment(-n)

    @property
    def value(self) -> int:
        """The value now; 0 when the key doesn't exist. Raises NotAnIntegerError when it holds other text."""
        text = access.get(self._store, self.key)
        if text is None:
            return 0
        # Stricter than int(): what shows as a number can be incremented.
        number = int(text) if _INTEGER.fullmatch(text) else None
        if number is None or not -(1 << 63) <= number < 1 << 63:
            raise NotAnIntegerError(f"key {shown_key(self.key)}: it holds text that is not a 64-bit integer")
        return number

    def reset(self) -> None:
        """Delete the key: increments that this store has seen are gone, concurrent ones stay."""
        access.delete(self._store, self.key)

    def __repr__(self) -> str:
        return f"Counter({self.key!r})"


class SetView:
    """An add-wins set of bytes: an add that a remove hadn't seen survives it. Made by `Database.set`."""

    WRITES = ("add", "discard", "remove", "clear")

    def __init__(self, store: Store, key: bytes) -> None:
        self._store = store
        self.key = key

    def add(self, *elements: bytes) -> None:
        """Add elements, together as one update. Raises WrongTypeError when the key holds another type."""
        access.set_add(self._store, self.key, [_key(element) for element in elements])

    def discard(self, *elements: bytes) -> None:
        """Remove elements if they are there, together as one update. Raises as `add`."""
        access.remove_elements(self._store, self.key, "set", [_key(element) for element in elements])

    def remove(self, element: bytes) -> None:
        """Remove an element; raises KeyError when it isn't there."""
        if not access.remove_elements(self._store, self.key, "set", [_key(element)]):
            raise KeyError(element)

    def __contains__(self, element: object) -> bool:
        return access.set_contains(self._store, self.key, _key(element))

    def __len__(self) -> int:
        return access.cardinality(self._store, self.key, "set")

    def __iter__(self) -> Iterator[bytes]:
        """The elements in byte order. Adding and removing meanwhile is allowed."""
        for element, _ in _elements(self._store, self.key, "set"):
            yield element

    def clear(self) -> None:
        """Delete the key: elements that this store has seen are gone, concurrent adds stay."""
        access.delete(self._store, self.key)

    def __repr__(self) -> str:
        return f"SetView({self.key!r})"


class _Items(ItemsView[bytes, bytes]):
    """Items read in pages: a key that is deleted after it was seen is passed over, not a KeyError."""

    _mapping: MapView | Database

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        return self._mapping.pairs()


class _Values(ValuesView[bytes]):
    """The values of such items."""

    _mapping: MapView | Database

    def __iter__(self) -> Iterator[bytes]:
        if isinstance(self._mapping, Database):
            return self._mapping.scan(keys=False)
        return (value for _, value in self._mapping.pairs())


class _Keys(KeysView[bytes]):
    """The keys, without a generator between the store and the caller."""

    _mapping: Database

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._mapping)


class MapView(MutableMapping[bytes, bytes]):
    """A map of fields to bytes; a field may also be counted up. Made by `Database.map`.

    Of concurrent writes of a field the newest shows; a write that a delete hadn't seen survives it.
    """

    WRITES = ("__setitem__", "__delitem__", "set", "increment", "pop", "update", "setdefault", "clear")

    def __init__(self, store: Store, key: bytes) -> None:
        self._store = store
        self.key = key

    def __getitem__(self, field: bytes) -> bytes:
        value = access.map_get(self._store, self.key, _key(field))
        if value is None:
            raise KeyError(field)
        return value

    def __setitem__(self, field: bytes, value: bytes) -> None:
        access.map_set(self._store, self.key, [_key(field), _key(value)])

    def __delitem__(self, field: bytes) -> None:
        if not access.remove_elements(self._store, self.key, "map", [_key(field)]):
            raise KeyError(field)

    def set(self, fields: Mapping[bytes, bytes]) -> None:
        """Write several fields together as one update."""
        access.map_set(self._store, self.key, [_key(each) for pair in fields.items() for each in pair])

    def increment(self, field: bytes, n: int = 1) -> int:
        """Add `n` to a field (absent: 0); returns the new value. Raises as `Counter.increment`."""
        return access.map_increment(self._store, self.key, _key(field), _int64(n))

    _reported_changes = -1

    def pairs(self) -> Iterator[tuple[bytes, bytes]]:
        """Fields and values in byte order of the fields. Writing and deleting meanwhile is allowed."""
        return _elements(self._store, self.key, "map")

    def items(self) -> ItemsView[bytes, bytes]:
        """A view of fields and values, in byte order of the fields."""
        return _Items(self)

    def values(self) -> ValuesView[bytes]:
        """A view of the values, in byte order of the fields."""
        return _Values(self)

    def __iter__(self) -> Iterator[bytes]:
        for field, _ in _elements(self._store, self.key, "map"):
            yield field

    def __len__(self) -> int:
        return access.cardinality(self._store, self.key, "map")

    def clear(self) -> None:
        """Delete the key: fields that this store has seen are gone, concurrent writes stay."""
        access.delete(self._store, self.key)

    def __repr__(self) -> str:
        return f"MapView({self.key!r})"


def _int64(n: SupportsIndex) -> int:
    number = operator.index(n)
    if -(1 << 63) <= number < 1 << 63:
        return number
    raise OverflowError(f"the amount is {n!r}; it must be an integer of 64 bits with sign")


def _elements(store: Store, key: bytes, of: str) -> Iterator[tuple[bytes, bytes]]:
    start = b""
    while page := access.elements(store, key, of, start, _PAGE):
        yield from page
        if len(page) < _PAGE:
            return
        start = page[-1][0] + b"\0"


class Database(StoreMapping, MutableMapping[bytes, bytes]):
    """An open store as a mutable mapping of bytes to bytes. Opened by `everwrite.open`.

    As a mapping it shows registers and counters (a counter's value is its decimal text). Sets and
    maps are reached by `set` and `map`; reading one as a value raises WrongTypeError.

    >>> import tempfile, everwrite
    >>> db = everwrite.open(tempfile.mkdtemp())
    >>> db.put_many({b"user/1": b"Ada", b"user/2": b"Grace", b"zone": b"eu"})
    >>> db.get_many([b"user/2", b"user/3"])
    [b'Grace', None]
    >>> list(db.scan(b"user/", reverse=True))
    [(b'user/2', b'Grace'), (b'user/1', b'Ada')]
    >>> db.put(b"session", b"open", ttl=60)
    >>> 59 < db.ttl(b"session") <= 60
    True
    >>> db.persist(b"session"), db.ttl(b"session")
    (True, None)
    >>> db.pop(b"zone")
    b'eu'
    >>> db.close()
    """

    _reported_changes = -1

    def pairs(self) -> Iterator[tuple[bytes, bytes]]:
        """What `scan` yields of all keys."""
        return self.scan()

    def keys(self) -> KeysView[bytes]:
        """A view of the keys of registers and counters, in byte order."""
        return _Keys(self)

    def items(self) -> ItemsView[bytes, bytes]:
        """A view of registers and counters with their keys, in byte order of the keys."""
        return _Items(self)

    def values(self) -> ValuesView[bytes]:
        """A view of the values of registers and counters, in byte order of the keys."""
        return _Values(self)

    def update(self, other: Any = (), /, **named: bytes) -> None:
        """Write many registers, as `put_many` does. Keys are bytes: keyword arguments are refused with TypeError."""
        self.put_many(other)
        if named:
            _key(next(iter(named)))

    def clear(self) -> None:
        """Delete all registers and counters; sets and maps stay."""
        start = b""
        # A scan for each page, because an open one keeps compacted tables on the disk.
        while chunk := list(islice(self.scan(start=start, values=False), _PAGE)):
            self.delete_many(chunk)
            start = chunk[-1]

    def __hash__(self) -> int:
        return id(self)

    def __eq__(self, other: object) -> bool:
        return self is other

    def __repr__(self) -> str:
        return f"<everwrite.Database {self.path!r}{' (closed)' if self.closing() else ''}>"

    def _keys(self, start: bytes) -> Iterator[tuple[bytes, str]]:
        while page := access.keys(self, start, _PAGE):
            yield from page
            if len(page) < _PAGE:
                return
            start = page[-1][0] + b"\0"

    def batch(self) -> WriteBatch:
        """A batch of operations that take effect together or not at all: `with db.batch() as batch: ...`."""
        return WriteBatch(self)

    def counter(self, key: bytes) -> Counter:
        """The counter at `key`; it exists from its first increment on."""
        return Counter(self, _key(key))

    def set(self, key: bytes) -> SetView:
        """The set at `key`; it exists while it has elements."""
        return SetView(self, _key(key))

    def map(self, key: bytes) -> MapView:
        """The map at `key`; it exists while it has fields."""
        return MapView(self, _key(key))

    def multi(self, key: bytes) -> MultiRegister:
        """The multi-value register at `key`; it exists from its first write on."""
        return MultiRegister(self, _key(key))

    def flag(self, key: bytes) -> Flag:
        """The flag at `key`; it exists while it is enabled."""
        return Flag(self, _key(key))

    def max(self, key: bytes) -> MaxRegister:
        """The max register at `key`; it exists from its first update on."""
        return MaxRegister(self, _key(key))

    def min(self, key: bytes) -> MinRegister:
        """The min register at `key`; it exists from its first update on."""
        return MinRegister(self, _key(key))

    def hyperloglog(self, key: bytes) -> HyperLogLog:
        """The HyperLogLog at `key`; it exists from its first item on."""
        return HyperLogLog(self, _key(key))

    def bloom(self, key: bytes) -> BloomFilter:
        """The Bloom filter at `key`; it exists once it is reserved or has an item."""
        return BloomFilter(self, _key(key))

    def sorted_set(self, key: bytes) -> SortedSet:
        """The sorted set at `key`; it exists while it has members."""
        return SortedSet(self, _key(key))

    def bounded_counter(self, key: bytes, minimum: int = 0) -> BoundedCounter:
        """The bounded counter at `key`; its first increment creates it, with this minimum."""
        return BoundedCounter(self, _key(key), minimum)

    def sequence(self, key: bytes) -> SequenceView:
        """The sequence (list) at `key`; it exists while it has items."""
        return SequenceView(self, _key(key))

    def json(self, key: bytes) -> Document:
        """The JSON document at `key`; `set("$", value)` creates it."""
        return Document(self, _key(key))

    def kind(self, key: bytes) -> str:
        """What `key` holds: "none", "string", "set", "map", or another of `kinds.KIND_NAMES`."""
        return access.kind(self, _key(key))

    def key_count(self) -> int:
        """How many keys of all types exist (keys past their deadline count until they are removed)."""
        return access.key_count(self)

    @property
    def applied(self) -> VersionVector:
        """Which updates this store holds: of each origin, all up to a timestamp. Its own included."""
        return VersionVector(self.applied_dict())

    def changes(self, since: Mapping[int, int]) -> Iterator[bytes]:
        """Yield batches with all that a store whose `applied` is `since` lacks, in an order that it can apply.

        Ends when it has caught up with what is written by then. Falls back to whole states of keys
        when the log was cut (`log_keep_bytes`). Raises ValueError when `since` is no version vector.
        """
        since = merge(since)
        expiry.repair_all(self)
        self.commit_log()
        while True:
            try:
                stream = self.open_stream(since)
                try:
                    while (batch := stream.next_batch(5000, 1 << 20)) is not None:
                        since = stream.sent
                        yield batch
                    return
                finally:
                    stream.close()
            except LogCutError:
                held = self.applied
                yield from self.resync_batches(since)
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

        return watch(self, Selection(_key(prefix), database), cursor_text(cursor), snapshot_mode(snapshot))

    def apply(self, batch: bytes) -> None:
        """Apply a batch from another store's `changes`; durable on return. Late or repeated ones are harmless.

        Raises GapError when it starts beyond what this store holds, ProtocolError when it is malformed,
        ClockDriftError when its clock is too far ahead, TooLargeError; nothing of it is applied then.
        """
        while self.settle(batch):
            pass  # other threads get the store in between
        while True:
            try:
                need = self.apply_batch(batch)
                break
            except ReadOnlyError:
                if not await_room(self, replicated=True):
                    raise
        self.commit_log()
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
        return read_repair.question(self, [_key(key) for key in keys])

    def renew_question(self, question: bytes) -> bytes:
        """A question of this store anew, with what it knows of the keys by now. Raises ProtocolError."""
        return read_repair.renewed(self, question)

    def answer(self, question: bytes) -> list[bytes]:
        """What this store knows of the keys that another one's `question` names and that one doesn't.

        For its `join_states`; empty when it knows all. Raises ProtocolError when the question is malformed.
        """
        return read_repair.answer(self, question)[0]

    def join_states(self, states: list[bytes]) -> int:
        """Join what another store's `answer` gave; durable on return. How many keys it brought news of.

        Single keys get ahead of what `apply` has brought so: `applied` stays as it is. Raises ProtocolError when a
        state is malformed or lacks parts, ClockDriftError when its clock is too far ahead.
        """
        joined = read_repair.join_states(self, states)
        self.commit_log()
        return joined

    # What native code calls by these names is not visible to Python; these are the same for Python callers.

    def answer_piece(
        self, question: bytes, limit: int, positions: dict[int, int] | None = None, large: list[Any] | None = None
    ) -> tuple[list[bytes], bytes]:
        """As `answer`, but at most about `limit` bytes, and the rest of the question, empty at the end.

        With `positions`, large states are left out, and it gets how far who asks has to have applied each origin's log.
        For a store that `collect` goes by: it is known to hold all that lies behind the horizon.
        `large` gets the `StateParts` of a state that is too large for memory, which then ends the piece.
        """
        return read_repair.answer(self, question, limit, positions, of_members=True, large=large)

    def join_piece(self, states: Sequence[bytes], conversation: read_repair.Conversation) -> int:
        """As `join_states`, but of one piece of an answer, and durable only with the next `commit`."""
        return read_repair.join_states(self, states, conversation)

    def forget_parts(self, conversation: read_repair.Conversation) -> None:
        """Let go of what a conversation that has ended early has brought of unfinished states."""
        read_repair.forget_parts(self, conversation)

    def commit(self) -> None:
        """Make all that was applied or written reach the log, as durably as this store was opened for."""
        self.commit_log()

    now_ms = StoreMapping.wall_ms  # without a Python frame: replication calls it for every batch

    @property
    def last_timestamp(self) -> int:
        """The newest timestamp of this store's own updates; 0 when it made none."""
        return self.newest_timestamp

    def set_policies(self, policies: Mapping[bytes, str]) -> None:
        """Say what becomes of plain values that are written concurrently, by the prefixes of keys; the longest counts.

        "lww": the newest write shows, which holds for all other keys. "siblings": all are kept; a key that has several
        raises `SiblingsError` when one is read, until somebody writes it that has seen them (`siblings`, `resolve`).
        "custom": as siblings; for servers, which have a handler resolve them. Stores that exchange changes should have
        the same policies, but hold the same whatever they are, and what was written under another one stays readable.
        "delete-wins": as "lww", but deleting a key of any type also removes concurrent updates made under this policy.
        Raises ConfigError for other names.
        """
        siblings.set_policies(self, policies)

    def siblings(self, key: bytes) -> siblings.Siblings:
        """All values of a key that were written concurrently, and the context to `resolve` them with.

        >>> import tempfile, everwrite
        >>> one, two = (everwrite.open(tempfile.mkdtemp(), "os", policies={b"cart:": "siblings"}) for _ in range(2))
        >>> one[b"cart:7"], two[b"cart:7"] = b"pears", b"plums"
        >>> _ = everwrite.sync(one, two)
        >>> values, context = one.siblings(b"cart:7")
        >>> one.resolve(b"cart:7", b", ".join(sorted(each.value for each in values)), context)
        >>> one[b"cart:7"]
        b'pears, plums'
        """
        return siblings.siblings(self, key)

    def resolve(self, key: bytes, value: bytes, context: Mapping[int, int]) -> None:
        """Write a value in the place of those that a context of `siblings` has seen, and of no others.

        Raises Behind when this store lacks some of that, TooManySiblingsError when a hundred others are left, and
        WrongTypeError.
        """
        siblings.resolve(self, key, value, context)

    def reinstate(self, key: bytes, kind: str, content: Iterable[tuple[bytes, bytes]] = ()) -> bool:
        """Have a key show what it holds, or held, of a kind ("set", "map" ...), in the place of all else.

        For what is hidden because the key was written as two kinds at once, and for what is gone since. `content`: name
        and value of elements to write anew as far as the key lacks them, as in `discarded.Discarded`. False when it has
        nothing of the kind and `content` is empty: then nothing is changed. Raises ProtocolError for content that the
        kind can't have.
        """
        return contents.reinstate(self, _key(key), kind, content)

    def why(self, key: bytes) -> dict[str, Any]:
        """What `key` shows and by which rule: see `explain.why`."""
        return explain.why(self, _key(key))

    def system_get(self, name: bytes) -> bytes | None:
        """The value of a system register: replicated like a key, apart from users' keys."""
        return access.system_get(self, name)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a store can't be copied or pickled: open its directory where it is needed, or take a backup")

    def system_set(self, name: bytes, value: bytes, *, wait: bool = True) -> None:
        """Write a system register; the last writer wins. Without `wait`, the next commit makes it durable."""
        access.system_set(self, name, value, wait=wait)

    def system_items(self, prefix: bytes = b"") -> list[tuple[bytes, bytes]]:
        """System registers whose name begins with `prefix`."""
        return access.system_items(self, prefix)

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
        from everwrite.api.snapshot import Snapshot

        return Snapshot(self)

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

        return back_up(self, path, progress)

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

        return verify(self, progress)

    def report(self) -> bool:
        """Write into this store's own log how far it holds what others wrote: what `collect` goes by, here and there.

        Durable on return. False: nothing has changed since the last report. `sync` does this for both stores.
        """
        changes = self.user_changes
        if not garbage_collection.write_report(self, changed=changes != self._reported_changes):
            return False
        self._reported_changes = changes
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
        if wait and upto is None:
            with suppress(ReadOnlyError):
                expiry.reap_stable(self, members)
        return garbage_collection.collect(self, members, wait, upto)

    @property
    def horizon(self) -> dict[int, int]:
        """The version vector of what may have been collected here: an update behind it that isn't there is over."""
        return self.horizon_dict()

    def stats(self) -> dict[str, int]:
        """Counters and sizes by name: keys, tables, bytes of memory, log and files, conflicts, and more."""
        return self.statistics()

    def compact(self, *, keep_log: bool = False) -> None:
        """Remove what is overwritten or deleted from all tables, and cut the log to what recovery needs.

        A store that knows of no other replica removes its expired keys first; others do so in `collect`.
        With `keep_log` the log stays as long as `log_keep_bytes` says, for other stores to catch up from.
        Writing goes on meanwhile. Raises StorageError; no data is lost then.
        """
        with suppress(ReadOnlyError):
            expiry.reap_if_alone(self)
        self.compact_all(keep_log)

    def reclaim(self) -> bool:
        """One step of the compaction thread: expired keys, table files, disk space. Returns whether there is more."""
        try:
            return not (self._is_damaged and self._is_damaged()) and self._reclaim()
        except StorageError as error:
            if self._is_damaged is None or not is_unreadable_table(error):
                raise
        return False

    _is_damaged: Callable[[], bool] | None = None

    def tolerate_damage(self, is_damaged: Callable[[], bool]) -> None:
        """For a caller that repairs tables: damage does not stop writes, and compaction waits while `is_damaged()`."""
        self._is_damaged = is_damaged

    def _reclaim(self) -> bool:
        more = False
        # Expired keys stay hidden until the disk has space; `close` may overtake this thread.
        with suppress(ReadOnlyError, ClosedError):
            more = expiry.tend(self)
        return super().reclaim() or more


_MEMTABLE_BYTES = default_bytes(64 << 20, 16)
_BLOCK_CACHE_BYTES = default_bytes(256 << 20, 8)


def open_database(
    path: str | os.PathLike[str],
    durability: str = "always",
    *,
    create: bool = True,
    max_clock_drift_ms: int | str | timedelta = 500,
    memtable_bytes: int | str = _MEMTABLE_BYTES,
    block_cache_bytes: int | str = _BLOCK_CACHE_BYTES,
    mapped_reads: bool = True,
    log_keep_bytes: int | str | None = 256 << 20,
    log_keep_seconds: int | str | timedelta = 0,
    segment_bytes: int | str = 64 << 20,
    files: Files | None = None,
    background: bool = True,
    store_id: int | None = None,
    now_ms: int = 0,
    policies: Mapping[bytes, str] | None = None,
    note_conflicts: bool = False,
    boot_id: bytes | None = None,
    pack_bytes: int | str | None = None,
    table_bytes: int | str | None = None,
    ask_peers: AskPeers | None = None,
) -> Database:
    """Open the store in directory `path`, made when missing (unless `create` is False).

    `durability`: "always" (a write returns when it is on the device), "interval" (at most a second
    later) or "os" (when the operating system likes). `memtable_bytes`: how much is kept in memory
    before it is written as a table; `block_cache_bytes`: limit of the memory for what has been read of
    tables, of which their indexes take 6 bytes a key; `mapped_reads`: what doesn't fit that is read in mappings of the
    table files, in memory that the operating system takes back as it likes, and a device's read error ends the process;
    `log_keep_bytes`: how much log is kept for other stores to catch up from (None: all beyond the horizon, and at least
    1 GiB), and `log_keep_seconds` how long (0: as long as there is room).
    `policies`: see `Database.set_policies`; `note_conflicts`: see
    `everwrite.bindings.discarded`. `boot_id`: 16 bytes from `everwrite.wal.watermark.current_boot_id`, with which an
    open detects and logs a lost log tail. `files`, `background`, `store_id` and `now_ms` serve simulations.
    `ask_peers`: given by a cluster node, whose store keeps its origin only if the peers confirm that it is current.
    `pack_bytes`: a small collection of up to this size is stored in one entry. The default is the maximum of 3,072.
    `table_bytes`: the target size of a table file, at most 32 MiB. With 0, a store stays in the format of release 0.4.
    A store of an earlier release is migrated, after which that release may refuse it.
    `memtable_bytes` defaults to at most 1/16 of the memory or of its cgroup limit, and `block_cache_bytes` to 1/8.
    Sizes and durations may be written with units: "256MB", "2s", or a timedelta.

    Raises LockedError when it is open already, CorruptionError naming file and offset when it is
    damaged, FormatError when a newer release wrote it, ConfigError for an option that can't be.
    """
    store = Database(
        path,
        durability,
        create=create,
        max_clock_drift_ms=max_clock_drift_ms,
        memtable_bytes=memtable_bytes,
        block_cache_bytes=block_cache_bytes,
        mapped_reads=mapped_reads,
        log_keep_bytes=log_keep_bytes,
        log_keep_seconds=log_keep_seconds,
        segment_bytes=segment_bytes,
        files=files,
        background=background,
        store_id=store_id,
        now_ms=now_ms,
        note_conflicts=note_conflicts,
        boot_id=boot_id,
        pack_bytes=pack_bytes,
        table_bytes=table_bytes,
        ask_peers=ask_peers,
    )
    if policies is not None:
        store.set_policies(policies)
    return store
