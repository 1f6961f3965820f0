"""Applies later erasures to a data directory that was restored from an offline backup, before a node runs on it."""

import sys
import tempfile
from collections.abc import Callable, Collection
from contextlib import closing
from pathlib import Path

import msgspec

from everwrite.api.database import Database
from everwrite.crdt.database_keys import RECORD_MARK
from everwrite.errors import BackupError, CorruptionError
from everwrite.integrity.backup import MARKER, restore
from everwrite.integrity.node_state import JOURNAL
from everwrite.replica.space.erasing import stored_names
from everwrite.replica.space.shredding import Shredder, drop_keys
from everwrite.server.commands.handlers.internal.erasures import Erasure, Order, Stage, orders_in
from everwrite.server.common.placement.file import RingFile
from everwrite.server.control.region_health.rpo import Missed
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.services.conflicts.journal import Journal

__all__ = ["erase_restored", "erasures_in"]


def erasures_in(path: Path, scratch: Path | None) -> tuple[list[Order], list[int]]:
    """The erasures and store ids that a data directory or an offline backup knows of. Raises an `EverwriteError`."""
    if (path / MARKER).exists():
        # Opening a backup would turn it into a store.
        with tempfile.TemporaryDirectory(dir=scratch) as copy:
            restore(path, copy)
            return erasures_in(Path(copy), None)
    with _opened(path) as store:
        stores = [origin >> 16 for origin in (store.origin, *store.applied, *origin_names(store))]
        return [order for order in orders_in(store) if not order.dry_run], stores


def erase_restored(path: Path, orders: Collection[Order]) -> int:
    """Remove the erased keys, and their bytes, from a data directory. Returns their number. Raises `EverwriteError`.

    It writes no deletes: a cluster that has done the erasure may use the names again.
    """
    with _opened(path) as store:
        erasures = [(Erasure(store, order.id), order.matcher()) for order in orders]
        tests = [
            (each, matches, bool(each.marks(Stage.SWEPT))) for each, matches in erasures if not each.marks(Stage.PURGED)
        ]

        def is_matched(key: bytes) -> bool:
            return any(matches(key) for _, matches, _ in tests)

        def goes(key: bytes) -> bool:
            # An erasure that had begun resumes when the node starts, and needs its tombstones.
            return any(matches(key) and (not begun or each.deletes(key)) for each, matches, begun in tests)

        count, start = 0, b""
        while tests and (names := stored_names(store, start)):
            start, keys = names[-1] + b"\0", [*filter(goes, names)]
            count += sum(not key.startswith(RECORD_MARK) and store.kind(key) != "none" for key in keys)
            drop_keys(store, keys)
            store.commit_log()
        if tests:
            _shred(store, is_matched)
            _forget_missed(RingFile(path, "missed"), is_matched)
    return count


def _opened(path: Path) -> Database:
    # Without a node's background work, nothing expires or is collected.
    return Database(path, create=False, background=False, table_bytes=0)


def _shred(store: Database, chosen: Callable[[bytes], bool]) -> None:
    while store.free_deleted():
        pass
    shredder = Shredder(store)
    flushed = shredder.flush()
    shredder.rewrite_tables(chosen)
    if not flushed or shredder.delete_files():
        raise BackupError(f"{store.path}: the files that have erased keys cannot be replaced")
    if (folder := Path(store.path, JOURNAL)).exists():
        journal = Journal(store, folder, keep_seconds=sys.maxsize, keep_bytes=sys.maxsize, bucket_of=bytes, names=dict)
        with closing(journal):
            journal.shred(chosen)


def _forget_missed(file: RingFile, chosen: Callable[[bytes], bool]) -> None:
    try:
        found = msgspec.msgpack.decode(file.load() or b"\x90", type=list[Missed])
    except CorruptionError, msgspec.DecodeError:
        file.remove()  # of a release that wrote no header
        return
    if any(chosen(write.key) for each in found for write in each.writes):
        for each in found:
            each.writes[:] = [write for write in each.writes if not chosen(write.key)]
        file.save(msgspec.msgpack.encode(found))
