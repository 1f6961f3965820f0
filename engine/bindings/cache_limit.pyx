"""The sizes of an open store's caches."""

from everwrite.crdt.visibility cimport Visibility
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.block_pool cimport BlockPool, block_pool_new
from everwrite.util.pins cimport counted_release


def limit_block_cache(Store store not None, size_t limit):
    """Set the most bytes that the block cache takes. Raises MemoryError.

    A lower limit empties the cache: its frames lie scattered over slabs, which can only be freed together.
    """
    cdef BlockCache cache = store.keyspace.lsm.cache
    cdef BlockPool* pool = block_pool_new()
    cdef size_t reserved
    if pool == NULL:
        raise MemoryError("out of memory")
    with nogil:
        store.lock()
        reserved = cache.reserved
        if limit < cache.limit:
            cache.limit = 0
            cache.reserve(0)
            cache.pool, pool = pool, cache.pool
        cache.limit = limit
        cache.reserve(reserved)
        store.unlock()
        counted_release(&pool.counted)


def key_cache_bytes(Store store not None):
    """What the caches of keys/key_caches.pxd take."""
    cdef Keyspace keys = store.keyspace
    cdef Visibility visibility = <Visibility>keys.lsm.dead_ranges.filter
    tallies, deques = visibility.tallies.memory_bytes(), store.deques.memory_bytes()
    return keys.lsm.dead_ranges.memory + keys.bitmap.capacity + tallies + deques
