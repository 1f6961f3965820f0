"""The internal interface of an open store, for the server, the tools and the simulator. It is no public API.

Programs get an `embedded.Database`, which wraps this class and has only its documented methods.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from everwrite.api import expiry
from everwrite.api.operations import Operations
from everwrite.bindings import access, contents, siblings
from everwrite.bindings.mapping import StoreMapping
from everwrite.errors import ClosedError, ReadOnlyError, StorageError
from everwrite.replica.repair import read_repair
from everwrite.storage.checked_table import is_unreadable_table
from everwrite.util.resources import default_bytes

__all__ = ["BLOCK_CACHE_BYTES", "MEMTABLE_BYTES", "Database", "open_database"]

MEMTABLE_BYTES = default_bytes(64 << 20, 16)
BLOCK_CACHE_BYTES = default_bytes(256 << 20, 8)
_PAGE = 1000
# A system register: a change feed or a backup has read the log of some replica.
_LOG_IS_READ = b"log/read"


class Database(StoreMapping, Operations):
    """An open store with all of its methods. Opened by `open_database`."""

    _reported_changes = -1
    _has_announced = False
    _is_damaged: Callable[[], bool] | None = None

    def __repr__(self) -> str:
        return f"<everwrite.Database {self.path!r}{' (closed)' if self.closing() else ''}>"

    def _keys(self, start: bytes) -> Iterator[tuple[bytes, str]]:
        while page := access.keys(self, start, _PAGE):
            yield from page
            if len(page) < _PAGE:
                return
            start = page[-1][0] + b"\0"

    def renew_question(self, question: bytes) -> bytes:
        """A question of this store anew, with what it knows of the keys by now. Raises ProtocolError."""
        return read_repair.question(self, read_repair.keys_in(question))

    def answer_piece(
        self, question: bytes, limit: int, positions: dict[int, int] | None = None, large: list[Any] | None = None
    ) -> tuple[list[bytes], bytes]:
        """As `answer`, but at most about `limit` bytes, and the rest of the question, empty at the end.

        With `positions`, large states are left out, and it gets how far who asks has to have applied each origin's log.
        For a store that `collect` goes by: it is known to hold all that lies behind the horizon.
        `large` gets the `StateParts` of a state that is too large for memory, which then ends the piece.
        """
        return read_repair.answer(self, question, limit, positions, of_members=True, large=large)

    def join_piece(self, states: Sequence[bytes], conversation: read_repair.Conversation | None = None) -> int:
        """As `join_states`, but durable only with the next `commit`; with a `conversation`, of a piece of an answer."""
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

    def reinstate(self, key: bytes, kind: str, content: Iterable[tuple[bytes, bytes]] = ()) -> bool:
        """Have a key show what it holds, or held, of a kind ("set", "map" ...), in the place of all else.

        For what is hidden because the key was written as two kinds at once, and for what is gone since. `content`: name
        and value of elements to write anew as far as the key lacks them, as in `discarded.Discarded`. False when it has
        nothing of the kind and `content` is empty: then nothing is changed. Raises ProtocolError for content that the
        kind can't have.
        """
        return contents.reinstate(self, access.as_bytes(key), kind, content)

    def system_get(self, name: bytes) -> bytes | None:
        """The value of a system register: replicated like a key, apart from users' keys."""
        return access.system_get(self, name)

    def system_set(self, name: bytes, value: bytes, *, wait: bool = True) -> None:
        """Write a system register; the last writer wins. Without `wait`, the next commit makes it durable."""
        access.system_set(self, name, value, wait=wait)

    def system_items(self, prefix: bytes = b"") -> list[tuple[bytes, bytes]]:
        """System registers whose name begins with `prefix`."""
        return access.system_items(self, prefix)

    @property
    def horizon(self) -> dict[int, int]:
        """The version vector of what may have been collected here: an update behind it that isn't there is over."""
        return self.key_horizons().common

    def check_writer(self) -> None:
        """Do nothing. A `SecondaryStore` raises ReadOnlyError."""

    def refresh(self) -> None:
        """Do nothing. A `SecondaryStore` catches up with its writer."""

    def note_log_reader(self) -> None:
        """Retain the log for a peer, a change feed or a backup from now on. Raises StorageError."""
        if not self.closing():
            self.disk.log_readers.note()

    def announce_log_reader(self) -> None:
        """As `note_log_reader`, for all replicas: a consumer of one node may continue at any other."""
        if not self._has_announced:
            self.note_log_reader()
            with suppress(ReadOnlyError):  # the next call tries again
                if self.system_get(_LOG_IS_READ) is None:
                    self.system_set(_LOG_IS_READ, b"", wait=False)
                self._has_announced = True

    def reclaim(self) -> bool:
        """One step of the compaction thread: expired keys, table files, disk space. Returns whether there is more."""
        try:
            return not (self._is_damaged and self._is_damaged()) and self._reclaim()
        except StorageError as error:
            if self._is_damaged is None or not is_unreadable_table(error):
                raise
        return False

    def tolerate_damage(self, is_damaged: Callable[[], bool]) -> None:
        """For a caller that repairs tables: damage does not stop writes, and compaction waits while `is_damaged()`."""
        self._is_damaged = is_damaged

    def _reclaim(self) -> bool:
        more = False
        # Expired keys stay hidden until the disk has space; `close` may overtake this thread.
        with suppress(ReadOnlyError, ClosedError):
            if self.disk.log_readers.is_unread and self.system_get(_LOG_IS_READ) is not None:
                self.note_log_reader()
            more = expiry.tend(self)
        return super().reclaim() or more


def open_database(
    path: str | os.PathLike[str],
    durability: str = "always",
    *,
    policies: Mapping[bytes, str] | None = None,
    **options: Any,
) -> Database:
    """Open a store as `everwrite.open` does, and return its internal interface. It has these further `options`:

    `log_keep_bytes`: 256 MiB by default; "auto" is the default of `everwrite.open`, and None that of a node, which
    retains what members lack. `segment_bytes`: of the log.
    `note_conflicts`: see `everwrite.bindings.discarded`. `boot_id`: 16 bytes from `wal.watermark.current_boot_id`, with
    which an open detects and logs a lost log tail. `files`, `background`, `store_id` and `now_ms` serve simulations.
    `ask_peers`: given by a cluster node, whose store keeps its origin only if the peers confirm that it is current.
    """
    defaults: dict[str, Any] = {"memtable_bytes": MEMTABLE_BYTES, "block_cache_bytes": BLOCK_CACHE_BYTES}
    store = Database(path, durability, **(defaults | options))
    if policies is not None:
        store.set_policies(policies)
    return store
