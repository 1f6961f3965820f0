"""How much a store has written, for pacing background work. These cost far less than `Store.statistics`."""

from libc.stdint cimport uint64_t

from everwrite.replica.store cimport Store


def logged_bytes(Store store not None):
    """The bytes appended to the log since the store was opened."""
    return store.log.wal.appended_bytes


def memtable_entries(Store store not None):
    """The entries of the active memtable. The count restarts at each flush."""
    store.lock()
    cdef uint64_t count = 0 if store.errors.closed else store.keyspace.lsm.active.count
    store.unlock()
    return count
