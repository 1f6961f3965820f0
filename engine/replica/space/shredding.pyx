"""Removes keys from one store, and then their bytes from its files. Any thread may call it."""

from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.crdt.state cimport SPACE_USER, head_decode, head_kind
from everwrite.keys.changes.change_log cimport FRAME_PURGE
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.checkpoint cimport flushed_position
from everwrite.replica.sharding.holdings cimport forget_keys, put_purged_key
from everwrite.replica.store cimport Store
from everwrite.storage.lsm cimport Lsm, LsmIterator
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_u8, slice_of
from everwrite.util.status cimport Status, check

import os
from functools import partial

from everwrite.replica.space.garbage import has_garbage_of

__all__ = ["Shredder", "drop_keys", "purge_keys"]

cdef enum:
    SHRED_SCANNED_KEYS = 2000   # before others get the lock
    SHRED_FRAME_BYTES = 1 << 20


def purge_keys(Store store not None, KeyFilter chosen not None, KeyFilter spared not None, bytes start not None):
    """Drop the `chosen` keys among the next ones from `start`, tombstones included. No other store hears of it.

    Live keys in `spared` stay. Returns the next `start` (None at the end), and the numbers of dropped and of spared
    keys. Raises StorageError.
    """
    cdef Keyspace keys = store.keyspace
    cdef LsmIterator* it = NULL
    cdef Slice stored
    cdef int found, scanned = 0, size = 0, kept = 0
    start, following, dropped = bytes([SPACE_USER]) + start, None, []
    with nogil:
        keys.lock()
    try:
        keys.errors.check_usable()
        it = keys.lsm.iterator()
        found = check(Status.ERR_MEMORY if it == NULL else keys.lsm.seek(it, bytes_slice(start)))
        while found and keys.lsm.key(it).data[0] == SPACE_USER:
            stored = slice_of(keys.lsm.key(it).data + 1, keys.lsm.key(it).size - 1)
            if scanned == SHRED_SCANNED_KEYS or size >= SHRED_FRAME_BYTES:
                following = slice_bytes(stored)
                break
            scanned += 1
            if chosen.has(stored):
                check(head_decode(&keys.theirs, keys.lsm.value(it)))
                if spared.has(stored) and head_kind(&keys.theirs):
                    kept += 1
                else:
                    dropped.append(slice_bytes(stored))
                    size += stored.size
            found = check(keys.lsm.next(it))
        drop_keys(store, dropped)
    finally:
        if it != NULL:
            keys.lsm.iterator_free(it)
        keys.unlock()
    if dropped:
        store.commit_log()
    return following, len(dropped), kept


def drop_keys(Store store not None, list names not None):
    """Drop stored keys from this store alone. The caller commits. Raises StorageError."""
    cdef Keyspace keys = store.keyspace
    cdef Buffer frame
    cdef int status
    if not names:
        return
    buffer_init(&frame)
    with nogil:
        keys.lock()
    try:
        keys.errors.check_usable()
        check(put_u8(&frame, FRAME_PURGE))
        for name in names:
            check(put_purged_key(&frame, bytes_slice(<bytes?>name)))
        keys.errors.check(keys.log.reserve(frame.size))
        keys.errors.check(keys.log.logged(keys.log.wal.append(buffer_slice(&frame))))
        with nogil:
            status = forget_keys(keys, slice_of(frame.data + 1, frame.size - 1))
        keys.errors.check(status)
    finally:
        keys.unlock()
        buffer_free(&frame)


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
