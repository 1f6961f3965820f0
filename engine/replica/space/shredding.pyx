"""Removes keys from one store, and then their bytes from its files. Any thread may call it."""

from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.crdt.state cimport SPACE_USER, head_kind
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.checkpoint cimport flushed_position
from everwrite.replica.store cimport Store
from everwrite.storage.lsm cimport Lsm
from everwrite.util.arguments cimport bytes_slice

import os
from functools import partial

from everwrite.replica.locking import Locked
from everwrite.replica.log.updated_keys import key_page
from everwrite.replica.sharding.purge import log_purge
from everwrite.replica.space.garbage import has_garbage_of

__all__ = ["Shredder", "drop_keys", "purge_keys"]

SHRED_SCANNED_KEYS = 2000   # before others get the lock


def purge_keys(Store store not None, KeyFilter chosen not None, KeyFilter spared not None, bytes start not None):
    """Drop the `chosen` keys among the next ones from `start`, tombstones included. No other store hears of it.

    Live keys in `spared` stay. Returns the next `start` (None at the end), and the numbers of dropped and of spared
    keys. Raises StorageError.
    """
    cdef Keyspace keys = store.keyspace
    dropped, kept = [], 0
    with Locked(keys):
        names, following = key_page(keys, start, SHRED_SCANNED_KEYS)
        for name in names:
            if not chosen.has(bytes_slice(name)):
                continue
            store._check(keys.load(SPACE_USER, bytes_slice(name)))
            if spared.has(bytes_slice(name)) and head_kind(&keys.head):
                kept += 1
            else:
                dropped.append(name)
        log_purge(keys, dropped)
    if dropped:
        store.commit_log()
    return following, len(dropped), kept


def drop_keys(Store store not None, list names not None):
    """Drop stored keys from this store alone. The caller commits. Raises StorageError."""
    log_purge(store.keyspace, names)


cdef class Shredder:
    """Deletes the files that may hold what a store had overwritten or dropped when the shredder was made.

    Repeat `flush` until it succeeds, call `rewrite_tables`, and repeat `delete_files` until none is left. Each may
    block, and raises StorageError. Files are unlinked, not overwritten.

    Attributes:
        applied: The vector that a reader of the log needs before `delete_files`, or else it has to resync.
    """

    cdef Store store
    cdef readonly dict applied
    cdef object segment_start, frozen_at
    cdef set replaced

    def __cinit__(self, Store store not None):
        self.store, self.replaced = store, set()
        store.errors.check_usable()
        store.maintenance._begin_segment()
        self.segment_start = store.log.wal._current.start
        store.maintenance.freeze()
        self.frozen_at, self.applied = store.maintenance.frozen_at, store.applied_dict()

    def flush(self):
        """Write the memtables to files. Returns False while they have uncommitted writes."""
        self.store.maintenance.flush_frozen()
        return flushed_position(self.store.keyspace) >= self.frozen_at

    def rewrite_tables(self, chosen):
        """Read all tables, and rewrite those with garbage of a key for which `chosen(key)` holds."""
        cdef Lsm lsm = self.store.keyspace.lsm
        self.store.maintenance.compactor.rewrite_where(partial(has_garbage_of, self.store.keyspace, chosen))
        with lsm.compact_lock, lsm.flush_lock:    # the files that these write are not in the manifest yet
            before = set(lsm._table_names())
            self.replaced = before - {os.path.basename(lsm._table_path(each.number)) for each in lsm.manifest.tables}

    def delete_files(self):
        """Cut the log, whatever its retention. Returns whether old files are left, because a snapshot holds them."""
        cdef Lsm lsm = self.store.keyspace.lsm
        self.store.maintenance._cut_log(self.store.log.wal.end - self.segment_start)
        lsm.collect()
        return self.store.log.wal.start < self.segment_start or not self.replaced.isdisjoint(lsm._table_names())
