"""The public API of an embedded store: `everwrite.open` and `everwrite.Database`.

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

import os
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Self

from everwrite.api.database import BLOCK_CACHE_BYTES, MEMTABLE_BYTES
from everwrite.api.database import Database as InternalDatabase
from everwrite.api.operations import Operations
from everwrite.api.read_only import open_read_only
from everwrite.bindings.handles import WriteHandle
from everwrite.errors import LockedError

__all__ = ["Database", "open"]


class Database(WriteHandle, Operations):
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

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return repr(self._store)

    def close(self) -> None:
        """Make everything durable, and release the directory. Idempotent.

        Raises StorageError if the log cannot be made durable; the store is closed all the same.
        """
        self._store.close()

    def refresh(self) -> None:
        """In a read-only store, show all that the writer has written so far. A writer is always current."""
        self._store.refresh()

    @property
    def path(self) -> str:
        """The store's directory, as an absolute path."""
        return self._store.path

    @property
    def store_id(self) -> int:
        """The number by which `collect` names this store."""
        return self._store.store_id

    @property
    def origin(self) -> int:
        """The author of this store's updates in version vectors: its id, and an incarnation that a crash raises."""
        return self._store.origin

    def digest(self) -> bytes:
        """16 bytes that are equal for stores with the same keys. Expired keys count until they are removed."""
        return self._store.digest()

    def reap_expired(self, limit: int = 1000) -> int:
        """Remove about `limit` expired keys and elements, or hide what others may renew. Returns fewer when done."""
        return self._writer().reap_expired(limit)

    def free_deleted(self, limit: int = 1000) -> int:
        """Free about `limit` entries of collections that were deleted on a tight disk. Returns fewer when done."""
        return self._writer().free_deleted(limit)


def open(
    path: str | os.PathLike[str],
    durability: str = "always",
    *,
    create: bool = True,
    read_only: bool = False,
    refresh_ms: int | str | timedelta | None = 100,
    policies: Mapping[bytes, str] | None = None,
    max_clock_drift_ms: int | str | timedelta = 500,
    memtable_bytes: int | str = MEMTABLE_BYTES,
    block_cache_bytes: int | str = BLOCK_CACHE_BYTES,
    mapped_reads: bool = True,
    log_keep_bytes: int | str | None = None,
    log_keep_seconds: int | str | timedelta = 0,
    pack_bytes: int | str | None = None,
    table_bytes: int | str | None = None,
) -> Database:
    """Open the store in directory `path`. A store of an earlier release is migrated, unless it is opened read-only.

    Sizes and durations may have units: "256MB", "2s", or a timedelta.

    Args:
        durability: When a write is on the device: "always" on return, "interval" within a second, or "os".
        create: Whether a missing store is created.
        read_only: Take no lock and change no file, so that a writer and any number of readers can have it open.
        refresh_ms: How often a read-only store catches up with the writer; None: only in `Database.refresh`.
        policies: By key prefix, what concurrent writes of a value lead to: "lww", "siblings" or "delete-wins".
        max_clock_drift_ms: Updates from further in the future are refused.
        memtable_bytes: The size at which the memtable is flushed; by default at most 1/16 of the memory.
        block_cache_bytes: The limit of the cache of table blocks; by default at most 1/8 of the memory.
        mapped_reads: Read tables through mmap. A device's read error then ends the process.
        log_keep_bytes: The log that is kept for peers and watchers. None: 4 MiB, and 256 MiB once there is one.
        log_keep_seconds: Its age limit; 0: none.
        pack_bytes: A collection of up to this size is one entry. The default is the maximum of 3,072.
        table_bytes: The target size of a table file, at most 32 MiB. With 0, a store stays in the format of 0.4.

    Raises LockedError if another writer has it open, CorruptionError naming file and offset if it is damaged,
    FormatError if a newer release wrote it, and ConfigError for an invalid option.
    """
    store: InternalDatabase
    if read_only:
        store = open_read_only(path, refresh_ms, block_cache_bytes=block_cache_bytes, mapped_reads=mapped_reads)
    else:
        try:
            store = InternalDatabase(
                path,
                durability,
                create=create,
                max_clock_drift_ms=max_clock_drift_ms,
                memtable_bytes=memtable_bytes,
                block_cache_bytes=block_cache_bytes,
                mapped_reads=mapped_reads,
                log_keep_bytes="auto" if log_keep_bytes is None else log_keep_bytes,
                log_keep_seconds=log_keep_seconds,
                pack_bytes=pack_bytes,
                table_bytes=table_bytes,
            )
        except LockedError as error:
            hint = "To read beside the writer, pass read_only=True; to write from many processes, run `everwrite serve`"
            raise LockedError(f"{error}. {hint}") from None
        if Path(store.path, "ring").exists():  # a stopped node, whose peers read its log
            store.note_log_reader()
    if policies is not None:
        try:
            store.set_policies(policies)
        except Exception:
            store.close()  # the traceback would keep the directory locked
            raise
    return Database(store)
