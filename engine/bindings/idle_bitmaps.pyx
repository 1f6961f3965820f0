"""Folding the bit writes of bitmaps that are no longer written; see types/strings/bit_writes.pxd."""

from everwrite.keys.key_caches cimport key_cache_limit
from everwrite.types.strings.bit_writes cimport op_fold_idle
from everwrite.replica.store cimport Store
from everwrite.util.coding cimport buffer_free


cdef inline bint _shows_large_bitmap(Store store) noexcept nogil:
    return store.keyspace.bitmap.capacity > key_cache_limit(store.keyspace)


def fold_idle_bitmaps(Store store not None):
    """Do one step, and return the number of bitmaps folded. The caller commits. Raises StorageError.

    It also drops the shown bitmap if that exceeds the limit of a key cache.
    """
    cdef int status
    if store.errors.closed or not (store.keyspace.unfolded.keys.size or _shows_large_bitmap(store)):
        return 0
    with nogil:
        store.lock()
        status = op_fold_idle(store.keyspace)
        if _shows_large_bitmap(store):
            buffer_free(&store.keyspace.bitmap)
        store.unlock()
    return store._check(status)
