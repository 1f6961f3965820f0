"""Freeing deleted collections on an event loop; see keys/freeing.pxd."""

cimport cython

from everwrite.crdt.state cimport SPACE_FREEING
from everwrite.keys.freeing cimport op_free
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.preloading cimport PRELOAD_POLLS_MAX
from everwrite.replica.store cimport Store
from everwrite.storage.walk cimport Walk, walk_free, walk_init, walk_next
from everwrite.util.coding cimport Slice, put_u8

cdef enum:
    PENDING_FREES_MAX = 10000


@cython.final
cdef class FreeingSteps:
    """As `Store.free_deleted`, but a step starts the read of a block that is not in memory, and ends there."""

    cdef Store store
    cdef int polls         # steps in a row that have only waited for the disk

    def __cinit__(self, Store store not None):
        self.store = store

    def step(self, int limit):
        """Free up to about `limit` entries, and return whether more are left. Raises StorageError."""
        cdef Keyspace keys = self.store.keyspace
        cdef int freed
        cdef bint missed
        if self.store.errors.closed or keys.all_freed:
            return False
        with nogil:
            keys.lock()
            keys.lsm.cache.begin_attempt(&keys.log.wal.end)
            keys.lsm.cache.allow_misses(self.polls < PRELOAD_POLLS_MAX)
            freed = op_free(keys, limit)
            missed = keys.lsm.cache.end_attempt()
            keys.unlock()
        self.polls = self.polls + 1 if missed and freed == 0 else 0
        return self.store._check(freed) >= limit or missed


def pending_frees(Store store not None):
    """How many deleted collections still have entries, up to 10,000. Those behind a damaged table do not count."""
    cdef Keyspace keys = store.keyspace
    cdef Walk walk
    cdef Slice task
    cdef int count = 0, status
    if store.errors.closed or store.errors.failed or keys.all_freed:
        return 0
    with nogil:
        keys.lock()
        status = walk_init(&walk, keys.lsm) or put_u8(&walk.prefix, SPACE_FREEING) or put_u8(&walk.edge, SPACE_FREEING)
        while status == 0 and count < PENDING_FREES_MAX and walk_next(&walk, keys.lsm, &task) > 0:
            count += 1
        walk_free(&walk, keys.lsm)
        keys.unlock()
    return count
