"""Writes the keys of an `Image` to a running cluster.

They are new writes of the visible values. The backup's own CRDT states would lose against the deletes that followed
them, and a counter that is written as a value cannot be counted twice. Every command is idempotent, and so retried.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import chain, groupby, islice
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, Literal

from everwrite.bindings import access, contents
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
from everwrite.server.commands.handlers.internal.loading import commands_for, content_pages, has_redis_hash
from everwrite.server.commands.handlers.key_sizes import memory_usage
from everwrite.server.common.util.batches import batches_of
from everwrite.server.services.backup.capacity import SIZE_SAMPLES, Incoming, Load
from everwrite.server.services.backup.erased import erased_keys

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.client.blocking import Client
    from everwrite.server.commands.handlers.internal.erasures import Order
    from everwrite.server.services.backup.capture import Progress
    from everwrite.server.services.backup.image import Image

    _Found = tuple[Database, bytes, str]

__all__ = ["Counts", "Existing", "KeyWriter", "Scope", "run_retried"]

# What becomes of the cluster's keys within the scope.
Existing = Literal["refuse", "keep", "overwrite", "replace"]
Words = tuple[bytes | str | int, ...]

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


class KeyWriter:
    """`client_of` gives the client of a database. Methods raise an `EverwriteError`; `counts` stays valid then.

    Attributes:
        sketch_hashes: For the HyperLogLogs that it has written, whether they have Redis's hash function.
    """

    def __init__(self, client_of: Callable[[int], Client], scope: Scope, progress: Progress) -> None:
        self.counts = Counts()
        self.sketch_hashes: set[bool] = set()
        self._client_of, self.scope, self._progress = client_of, scope, progress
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
            replies = run_retried(self._client_of(database), [("EXISTS", client_key(each[1])) for each in batch])
            missing += sum(not exists and _has_content(*each[:2]) for each, exists in zip(batch, replies, strict=True))
        return missing

    def write(self, image: Image, existing: Existing) -> None:
        """Write the image's keys."""
        scope = self.scope
        self._total = sum(1 for _ in self.keys(image))
        with ThreadPoolExecutor(1) as reader:
            for database in scope.databases:
                keys, keep = self._keys(image, database), existing == "keep"
                self._write_keys(database, keys if keep else self._write_strings(database, keys, reader), keep=keep)

    def delete_others(self, image: Image) -> None:
        """Delete the keys of the scope that the image covers and does not have."""
        for database in self.scope.databases:
            for keys in self._others(image, database):
                self._progress("deleting keys", self.counts.deleted, self.counts.deleted + len(keys))
                self.counts.deleted += sum(run_retried(self._client_of(database), [("DEL", key) for key in keys]))

    def _others(self, image: Image, database: int) -> Iterator[list[bytes]]:
        had = self._had(image, database)
        return batches_of((key for key in self._existing(database) if not had(key)), len, BATCH_BYTES, BATCH_COMMANDS)

    def _live_batches(self, image: Image, database: int) -> Iterator[list[_Found]]:
        live = (each for each in self._keys(image, database) if _is_live(*each[:2]))
        return batches_of(live, lambda each: len(each[1]), BATCH_BYTES, BATCH_COMMANDS)

    def _keys(self, image: Image, database: int) -> Iterator[_Found]:
        keys, spares = image.keys_of(database, self.scope.region, self.scope.prefix), self.scope.spares
        keys = (each for each in keys if each[1] not in self._erased) if self._erased else keys
        keys = (each for each in keys if each[1] not in self._spared) if self._spared else keys
        return (each for each in keys if not spares(database, client_key(each[1]))) if spares else keys

    def _existing(self, database: int) -> Iterator[bytes]:
        keys, spares = self._client_of(database).keys(self.scope.prefix), self.scope.spares
        return (key for key in keys if not (spares and spares(database, key)))

    def _had(self, image: Image, database: int, *, or_unheld: bool = True) -> Callable[[bytes], bool]:
        """A test for whether the image has a client's key, unexpired; `or_unheld`: or does not cover it."""
        key_map, selected = image.key_map(self.scope.region), image.database_id(database, self.scope.region)

        def had(key: bytes) -> bool:
            stored = key_map.stored(selected, key)
            if stored in self._erased or stored in self._spared:
                return or_unheld
            return (or_unheld and stored in self._unknown) or _is_live(image.store_of(stored), stored)

        return had

    def _write_keys(self, database: int, keys: Iterator[_Found], *, keep: bool) -> None:
        batch: list[Words] = []
        size = 0
        for store, stored, kind in keys:
            key, expiry_ms = client_key(stored), access.deadline(store, stored)
            expired = expiry_ms is not None and expiry_ms <= time.time() * 1000
            rest = commands_for(store, stored, key, keep=keep)
            commands = [] if expired else [*islice(rest, 2)]
            if not commands:
                self.counts.expired += 1
                continue
            if kind == "hyperloglog":
                self.sketch_hashes.add(has_redis_hash(contents.read_content(store, stored)))
            if len(commands) > 1:
                self._write_large(self._client_of(database), key, chain(commands, rest), keep=keep)
                continue
            batch += commands
            size += sum(map(len, commands[0]))
            if len(batch) >= BATCH_COMMANDS or size >= BATCH_BYTES:
                self._flush(database, batch)
                batch, size = [], 0
        self._flush(database, batch)

    def _write_strings(self, database: int, keys: Iterator[_Found], reader: Executor) -> Iterator[_Found]:
        """Write the small strings without a TTL, and yield the other keys. `reader` prepares one page ahead."""
        pages = _pages(keys)
        following = reader.submit(lambda: next(pages, None))
        while prepared := following.result():
            page, groups, others = prepared
            following = reader.submit(lambda: next(pages, None))
            try:
                if groups:
                    run_retried(self._client_of(database), groups)
            except BackupError as error:
                if _is_transient(error.__cause__):
                    raise
                # Some keys cannot share a command, such as those of a SERIAL bucket.
                others = page
            self.counts.restored += len(page) - len(others)
            self._flush(database, [])
            yield from others

    def _flush(self, database: int, batch: list[Words]) -> None:
        counts = self.counts
        if batch:
            replies = run_retried(self._client_of(database), batch)
            kept = replies.count(None)
            counts.kept += kept
            counts.restored += len(batch) - kept
        self._progress("restoring keys", counts.restored + counts.kept + counts.expired, self._total)

    def _write_large(self, client: Client, key: bytes, commands: Iterator[Words], *, keep: bool) -> None:
        # Not NX: its retry could not tell the first piece from a key that was there.
        if keep and run_retried(client, [("EXISTS", key)])[0]:
            self.counts.kept += 1
            return
        try:
            for command in commands:
                run_retried(client, [command])
        except BaseException as error:
            # The next attempt must not keep half a collection.
            try:
                client.execute("DEL", key)
            except EverwriteError:
                cause = str(error) or "interrupted"
                raise BackupError(
                    f"{cause}; key {shown_key(key)} may be incomplete: delete it, and restore again"
                ) from error
            raise
        self.counts.restored += 1


def _pages(keys: Iterator[_Found]) -> Iterator[tuple[list[_Found], list[Words], list[_Found]]]:
    """Pages of keys, each with the MSETs of its small strings, and its other keys."""
    for store, of_store in groupby(keys, itemgetter(0)):
        while page := list(islice(of_store, 2 * BATCH_COMMANDS)):
            values = contents.plain_strings(store, [each[1] for each in page], GROUPED_VALUE_BYTES)
            pairs = [(client_key(each[1]), v) for each, v in zip(page, values, strict=True) if v is not None]
            batches = batches_of(pairs, lambda pair: len(pair[0]) + len(pair[1]), GROUP_BYTES, GROUP_KEYS)
            groups: list[Words] = [(b"MSET", *chain(*each)) for each in batches]
            yield page, groups, [each for each, value in zip(page, values, strict=True) if value is None]


def _is_live(store: Database, key: bytes) -> bool:
    return store.kind(key) != "none" and (access.deadline(store, key) or float("inf")) > time.time() * 1000


def _has_content(store: Database, key: bytes) -> bool:
    """As `_is_live`, but false also for a hash whose fields have all expired by now."""
    if not _is_live(store, key) or store.kind(key) != "map":
        return _is_live(store, key)
    pages, now_ms = content_pages(store, key), time.time() * 1000
    return any(each.field_expiries_ms.get(name, float("inf")) > now_ms for each in pages for name, _ in each.elements)


def run_retried(client: Client, commands: Sequence[Words], *, raises: bool = True) -> list[Any]:
    """The replies to independent, idempotent commands, which are retried for a minute through failovers.

    Raises `BackupError` for any other refusal, and `AuthenticationError`. Without `raises`, these are replies.
    """
    replies: list[Any] = [None] * len(commands)
    waiting = list(range(len(commands)))
    deadline = time.monotonic() + RETRY_SECONDS
    while True:
        pipeline = client.pipeline()
        for index in waiting:
            pipeline.execute(*commands[index])
        try:
            results = pipeline.run(raise_errors=False)
        except EverwriteError as error:
            results = [error] * len(waiting)
        for index, result in zip(waiting, results, strict=True):
            replies[index] = result
        waiting = [index for index in waiting if isinstance(replies[index], Exception)]
        waiting = waiting if raises else [index for index in waiting if _is_transient(replies[index])]
        if not waiting:
            return replies
        for index in waiting:
            failure, (name, subject, *_) = replies[index], (*commands[index], "")
            if isinstance(failure, AuthenticationError):
                raise failure
            if not _is_transient(failure) or time.monotonic() > deadline:
                shown = shown_key(subject) if isinstance(subject, bytes) else subject
                command = name.decode() if isinstance(name, bytes) else name
                raise BackupError(f"{command} {shown} failed: {failure}") from failure
        time.sleep(0.2)


def _is_transient(error: BaseException | None) -> bool:
    if isinstance(error, ServerError):
        return error.code in TRANSIENT_CODES
    return isinstance(error, Unavailable | TimeoutError | ConnectionError)
