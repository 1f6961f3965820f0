"""Reading a store from Python without waiting for the disk."""

from everwrite.replica.store cimport Store


def without_waiting(Store store not None, read):
    """Return `read()`, which runs under the store's lock and must not write.

    Raises BlockingIOError if it has needed a block that is not in memory. The kernel is then reading that block.
    Within a command, the command's own `Attempt` decides instead.
    """
    cdef bint missed = False
    with nogil:
        store.lock()
    cdef bint begins = not store.errors.closed and store.keyspace.lsm.cache.attempt.log_end == NULL
    if begins:
        store.keyspace.lsm.cache.begin_attempt(&store.log.wal.end)
        store.keyspace.lsm.cache.allow_misses(True)
    try:
        return read()
    finally:
        missed = begins and store.keyspace.lsm.cache.end_attempt()
        store.unlock()
        if missed:
            raise BlockingIOError("a block is being read from the disk")
