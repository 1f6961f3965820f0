"""Writes the keys of an `Image` to a running cluster.

They are new writes of the visible values. The backup's own CRDT states would lose against the deletes that followed
them, and a counter that is written as a value cannot be counted twice. Every command is idempotent, and so retried.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import chain, groupby, islice
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from everwrite.bindings import access, contents
from everwrite.client.pipeline import checked
from everwrite.crdt.database_keys import client_key
from everwrite.crdt.key_filter import NO_KEYS, KeyFilter
from everwrite.errors import (
    AuthenticationError,
    BackupError,
    EverwriteError,
    ServerError,
    Unavailable,
    shown_key,
)
from everwrite.server.commands.handlers.internal.loading import commands_for, content_pages
from everwrite.server.commands.handlers.key_sizes import memory_usage
from everwrite.server.commands.types.hyperloglog.form import sketch_hashes
from everwrite.server.common.util.batches import batches_of
from everwrite.server.services.backup.capacity import SIZE_SAMPLES, Incoming, Load
from everwrite.server.services.backup.erased import erased_keys
from everwrite.types.table import types_with

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.client.blocking import Client
    from everwrite.server.commands.handlers.internal.erasures import Order
    from everwrite.server.services.backup.capture import Progress
    from everwrite.server.services.backup.image import Image

    _Found = tuple[Database, bytes, str]

__all__ = ["Counts", "Existing", "KeyWriter", "Scope", "Send", "run_retried", "sender_of"]

# What becomes of the cluster's keys within the scope.
Existing = Literal["refuse", "keep", "overwrite", "replace"]
Words = tuple[bytes, ...]
# Sends commands to one database, once. An error reply is an exception among the results.
Send = Callable[[Sequence[Words]], list[Any]]

BATCH_COMMANDS: Final = 1000
BATCH_BYTES: Final = 1 << 20
# Strings without a TTL of up to this size are written with MSET, in which a key costs a tenth of a command.
GROUPED_VALUE_BYTES: Final = 4096
GROUP_KEYS: Final = 250
# An MSET may have to cross a slow link to its home within one timeout.
GROUP_BYTES: Final = 64 << 10
RETRY_SECONDS: Final = 60.0
TRANSIENT_CODES: Final = ("LOADING", "OVERLOADED", "TRYAGAIN", "BUSY")


@dataclass(frozen=True)
class Scope:
    """The keys of some databases that begin with a prefix; of regional keys, those that `region` had."""

    databases: Sequence[int]
    prefix: bytes = b""
    region: str = ""
    # Whether a key of a database is left out.
    spares: Callable[[int, bytes], bool] | None = None
    # By database, the `Flush.client_region` of each flush that is being undone.
    flushed_in: Mapping[int, Collection[str]] = field(default_factory=dict)
    # The prefix is a whole key.
    is_key: bool = False

    def leaves_out(self, database: int, key: bytes) -> bool:
        """Whether a key with the prefix is outside the scope."""
        return (self.is_key and key != self.prefix) or bool(self.spares and self.spares(database, key))


@dataclass
class Counts:
    """Keys that were written, left as the cluster has them, past their TTL by now, deleted, and left out as erased.

    `evicted`: those of the written and kept keys that were gone at the end.
    """

    restored: int = 0
    kept: int = 0
    expired: int = 0
    deleted: int = 0
    erased: int = 0
    evicted: int = 0


class _Batch(NamedTuple):
    """The commands for a number of `keys`, after which `expired` ones were left out.

    Attributes:
        grouped: The keys, if the commands are MSETs.
        rest: The further commands, if it is one large key.
    """

    commands: list[Words]
    keys: int
    expired: int = 0
    grouped: Sequence[_Found] = ()
    rest: Iterator[Words] | None = None


class KeyWriter:
    """Writes keys. `client_of` gives a database's client for reads and large keys, `writer_of` its fenced connection.

    Methods raise an `EverwriteError`; `counts` stays valid then.

    Attributes:
        sketch_hashes: For the HyperLogLogs that it has written, whether they have Redis's hash function.
    """

    def __init__(
        self, client_of: Callable[[int], Client], writer_of: Callable[[int], Send], scope: Scope, progress: Progress
    ) -> None:
        self.counts = Counts()
        self.sketch_hashes: set[bool] = set()
        self._client_of, self._writer_of, self.scope, self._progress = client_of, writer_of, scope, progress
        self._total = 0
        self._erased: set[bytes] = set()
        self._spared = self._unknown = NO_KEYS

    def leave_out(self, image: Image, orders: Collection[Order], spared: KeyFilter, unknown: KeyFilter) -> None:
        """Neither write nor delete erased keys or the `spared` keys. Delete no `unknown` key."""
        self._spared, self._unknown = spared, unknown
        self._erased |= erased_keys(orders, image.stores, self.keys(image))
        self.counts.erased = len(self._erased)

    def first_existing(self) -> tuple[int, bytes] | None:
        """The database and name of a key that the cluster has within the scope, if there is one."""
        for database in self.scope.databases:
            for key in self._existing(database):
                return database, key
        return None

    def has_live_keys(self, image: Image) -> bool:
        """Whether the image has a key within the scope that has not expired by now."""
        return any(_is_live(store, key) for store, key, _ in self.keys(image))

    def keys(self, image: Image) -> Iterator[_Found]:
        """The `Image.keys` within the scope."""
        return (each for database in self.scope.databases for each in self._keys(image, database))

    def preview(self, image: Image, existing: Existing) -> None:
        """Set `counts` as `write` and `delete_others` would, without writing."""
        counts = self.counts
        for database in self.scope.databases:
            for store, key, _ in self._keys(image, database):
                live = _is_live(store, key)
                counts.restored += live
                counts.expired += not live
            had = self._had(image, database, or_unheld=existing == "replace")
            for key in self._existing(database) if existing in ("keep", "replace") else ():
                live = had(key)
                counts.kept += live and existing == "keep"
                counts.deleted += not live and existing == "replace"
        counts.restored -= counts.kept

    def load(self, image: Image, existing: Existing) -> Load:
        """What the restore would write and delete."""

        def incoming(store: Database, key: bytes) -> Incoming:
            data = (each for page in content_pages(store, key) for element in page.elements for each in element)
            size, has_ttl = memory_usage(store, key, SIZE_SAMPLES), access.deadline(store, key) is not None
            return Incoming(client_key(key), size, chain([key], data), has_ttl)

        def batches() -> Iterator[tuple[int, list[Incoming]]]:
            for database in self.scope.databases:
                for batch in self._live_batches(image, database):
                    yield database, [incoming(store, key) for store, key, _ in batch]

        def deleted() -> Iterator[tuple[int, list[bytes]]]:
            for database in self.scope.databases if existing == "replace" else ():
                yield from ((database, keys) for keys in self._others(image, database))

        mode: Final = "absent" if existing == "refuse" else "keep" if existing == "keep" else "overwrite"
        return Load(batches, image.source_bytes, mode, deleted)

    def count_missing(self, image: Image, database: int) -> int:
        """How many of the image's keys in a database the cluster lacks, although they have not expired."""
        missing = 0
        for batch in self._live_batches(image, database):
            replies = run_retried(self._writer_of(database), [(b"EXISTS", client_key(each[1])) for each in batch])
            missing += sum(not exists and _has_content(*each[:2]) for each, exists in zip(batch, replies, strict=True))
        return missing

    def write(self, image: Image, existing: Existing) -> None:
        """Write the image's keys."""
        self._total, keep = sum(1 for _ in self.keys(image)), existing == "keep"
        with ThreadPoolExecutor(1) as reader:
            for database in self.scope.databases:
                keys = self._keys(image, database)
                batches = self._single_batches(keys, keep=True) if keep else self._grouped_batches(keys)
                # The node works on one batch while the next is read.
                following = reader.submit(next, batches, None)
                while batch := following.result():
                    following = reader.submit(next, batches, None)
                    self._write_batch(database, batch, keep=keep)

    def delete_others(self, image: Image) -> None:
        """Delete the keys of the scope that the image covers and does not have."""
        for database in self.scope.databases:
            for keys in self._others(image, database):
                self._progress("deleting keys", self.counts.deleted, self.counts.deleted + len(keys))
                self.counts.deleted += sum(run_retried(self._writer_of(database), [(b"DEL", key) for key in keys]))

    def _others(self, image: Image, database: int) -> Iterator[list[bytes]]:
        had = self._had(image, database)
        return batches_of((key for key in self._existing(database) if not had(key)), len, BATCH_BYTES, BATCH_COMMANDS)

    def _live_batches(self, image: Image, database: int) -> Iterator[list[_Found]]:
        live = (each for each in self._keys(image, database) if _is_live(*each[:2]))
        return batches_of(live, lambda each: len(each[1]), BATCH_BYTES, BATCH_COMMANDS)

    def _keys(self, image: Image, database: int) -> Iterator[_Found]:
        scope = self.scope
        keys = image.keys_of(database, scope.region, scope.prefix)
        keys = (each for each in keys if each[1] not in self._erased) if self._erased else keys
        keys = (each for each in keys if each[1] not in self._spared) if self._spared else keys
        if scope.spares or scope.is_key:
            return (each for each in keys if not scope.leaves_out(database, client_key(each[1])))
        return keys

    def _existing(self, database: int) -> Iterator[bytes]:
        keys = self._client_of(database).keys(self.scope.prefix)
        return (key for key in keys if not self.scope.leaves_out(database, key))

    def _had(self, image: Image, database: int, *, or_unheld: bool = True) -> Callable[[bytes], bool]:
        """A test for whether the image has a client's key, unexpired; `or_unheld`: or does not cover it."""
        key_map, selected = image.key_map(self.scope.region), image.database_id(database, self.scope.region)

        def had(key: bytes) -> bool:
            stored = key_map.stored(selected, key)
            if stored in self._erased or stored in self._spared:
                return or_unheld
            return (or_unheld and stored in self._unknown) or _is_live(image.store_of(stored), stored)

        return had

    def _grouped_batches(self, keys: Iterator[_Found]) -> Iterator[_Batch]:
        """MSETs for the small strings without a TTL, and `_single_batches` for the other keys."""
        for store, of_store in groupby(keys, itemgetter(0)):
            while page := list(islice(of_store, 2 * BATCH_COMMANDS)):
                strings = [each for each in page if each[2] == "string"]
                values = contents.plain_strings(store, [each[1] for each in strings], GROUPED_VALUE_BYTES)
                plain = {each[1]: value for each, value in zip(strings, values, strict=True) if value is not None}
                pairs = [(client_key(stored), value) for stored, value in plain.items()]
                groups = batches_of(pairs, lambda pair: len(pair[0]) + len(pair[1]), GROUP_BYTES, GROUP_KEYS)
                if commands := [(b"MSET", *chain(*each)) for each in groups]:
                    yield _Batch(commands, len(plain), grouped=[each for each in strings if each[1] in plain])
                if len(plain) < len(page):
                    yield from self._single_batches((each for each in page if each[1] not in plain), keep=False)

    def _single_batches(self, keys: Iterable[_Found], *, keep: bool) -> Iterator[_Batch]:
        """One command for each key, or a batch of its own for a key that needs several."""
        batch: list[Words] = []
        size = expired = 0
        for store, stored, kind in keys:
            expiry_ms, rest = access.deadline(store, stored), commands_for(store, stored, client_key(stored), keep=keep)
            commands = [] if expiry_ms is not None and expiry_ms <= time.time() * 1000 else [*islice(rest, 2)]
            if not commands:
                expired += 1
                continue
            self.sketch_hashes |= sketch_hashes(store, stored, kind)
            if len(commands) > 1:
                yield _Batch(commands, 1, rest=rest)
                continue
            batch += commands
            size += sum(map(len, commands[0]))
            if len(batch) >= BATCH_COMMANDS or size >= BATCH_BYTES:
                yield _Batch(batch, len(batch), expired)
                batch, size, expired = [], 0, 0
        if batch or expired:
            yield _Batch(batch, len(batch), expired)

    def _write_batch(self, database: int, batch: _Batch, *, keep: bool) -> None:
        counts, send = self.counts, self._writer_of(database)
        if batch.rest is not None:
            # The fence stops a restore between keys. Within one it would also refuse the removal of the fragment.
            run_retried(send, [(b"PING",)])
            unfenced, commands = sender_of(self._client_of(database)), chain(batch.commands, batch.rest)
            kept = int(not self._write_large(unfenced, batch.commands[0][1], commands, keep=keep))
        else:
            try:
                kept = run_retried(send, batch.commands).count(None) if batch.commands else 0
            except BackupError as error:
                if not batch.grouped or _is_transient(error.__cause__):
                    raise
                # Some keys cannot share a command, such as those of a SERIAL bucket.
                for each in self._single_batches(batch.grouped, keep=False):
                    self._write_batch(database, each, keep=False)
                return
        counts.kept += kept
        counts.restored += batch.keys - kept
        counts.expired += batch.expired
        self._progress("restoring keys", counts.restored + counts.kept + counts.expired, self._total)

    def _write_large(self, send: Send, key: bytes, commands: Iterator[Words], *, keep: bool) -> bool:
        """Returns False if the cluster's key was kept."""
        # Not NX: its retry could not tell the first piece from a key that was there.
        if keep and run_retried(send, [(b"EXISTS", key)])[0]:
            return False
        try:
            for command in commands:
                run_retried(send, [command])
        except BaseException as error:
            # The next attempt must not keep half a collection.
            try:
                checked(send([(b"DEL", key)]))
            except EverwriteError:
                cause = str(error) or "interrupted"
                raise BackupError(
                    f"{cause}; key {shown_key(key)} may be incomplete: delete it, and restore again"
                ) from error
            raise
        return True


def _is_live(store: Database, key: bytes) -> bool:
    return store.kind(key) != "none" and (access.deadline(store, key) or float("inf")) > time.time() * 1000


def _has_content(store: Database, key: bytes) -> bool:
    """As `_is_live`, but false also for a hash whose fields have all expired by now."""
    if not _is_live(store, key) or store.kind(key) not in types_with("expiring"):
        return _is_live(store, key)
    pages, now_ms = content_pages(store, key), time.time() * 1000
    return any(each.field_expiries_ms.get(name, float("inf")) > now_ms for each in pages for name, _ in each.elements)


def sender_of(client: Client) -> Send:
    """A `Send` through a client."""

    def send(commands: Sequence[Words]) -> list[Any]:
        pipeline = client.pipeline()
        for words in commands:
            pipeline.execute(*words)
        return pipeline.run(raise_errors=False)

    return send


def run_retried(send: Send, commands: Sequence[Words], *, raises: bool = True) -> list[Any]:
    """The replies to independent, idempotent commands, which are retried for a minute through failovers.

    Raises `BackupError` for any other refusal, and `AuthenticationError`. Without `raises`, these are replies.
    """
    replies: list[Any] = [None] * len(commands)
    waiting = list(range(len(commands)))
    deadline = time.monotonic() + RETRY_SECONDS
    while True:
        try:
            results = send([commands[index] for index in waiting])
        except EverwriteError as error:
            results = [error] * len(waiting)
        for index, result in zip(waiting, results, strict=True):
            replies[index] = result
        waiting = [index for index in waiting if isinstance(replies[index], Exception)]
        waiting = waiting if raises else [index for index in waiting if _is_transient(replies[index])]
        if not waiting:
            return replies
        for index in waiting:
            failure, (name, subject, *_) = replies[index], (*commands[index], b"")
            if isinstance(failure, AuthenticationError):
                raise failure
            if not _is_transient(failure) or time.monotonic() > deadline:
                raise BackupError(f"{name.decode()} {shown_key(subject)} failed: {failure}") from failure
        time.sleep(0.2)


def _is_transient(error: BaseException | None) -> bool:
    if isinstance(error, ServerError):
        return error.code in TRANSIENT_CODES
    return isinstance(error, Unavailable | TimeoutError | ConnectionError)
