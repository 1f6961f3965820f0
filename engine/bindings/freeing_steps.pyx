"""Freeing deleted collections on an event loop; see keys/freeing.pxd."""

cimport cython

from everwrite.keys.freeing cimport op_free
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.preloading cimport PRELOAD_POLLS_MAX
from everwrite.replica.store cimport Store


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
