"""Folding the bit writes of bitmaps that are no longer written; see types/strings/bit_writes.pxd."""

from everwrite.types.strings.bit_writes cimport op_fold_idle
from everwrite.replica.store cimport Store


def fold_idle_bitmaps(Store store not None):
    """Do one step, and return the number of bitmaps folded. The caller commits. Raises StorageError."""
    cdef int status
    if store.errors.closed or store.keyspace.unfolded.keys.size == 0:
        return 0
    with nogil:
        store.lock()
        status = op_fold_idle(store.keyspace)
        store.unlock()
    return store._check(status)
