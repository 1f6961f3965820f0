"""Python bindings of the operations on HyperLogLogs."""

from libc.stdint cimport int64_t
from libc.stdlib cimport free

from everwrite.replica.store cimport Store
from everwrite.types.hyperloglog.hyperloglog cimport RedisSketches
from everwrite.util.arguments cimport bytes_slice, bytes_slices
from everwrite.util.coding cimport Slice


def sketch_add(Store store not None, bytes key not None, items):
    """Add items (a list of bytes) to a HyperLogLog. Returns whether that changed it."""
    return _grow(store, key, items, False)


def sketch_merge(Store store not None, bytes key not None, sources):
    """Add what the HyperLogLogs at other keys hold. Returns whether that changed it."""
    return _grow(store, key, sources, True)


cdef bint _grow(Store store, bytes key, items, bint merges) except? False:
    cdef bint grew = False
    cdef int status
    cdef Slice name = bytes_slice(key)
    cdef size_t count = len(items)
    cdef Slice* slices = bytes_slices(items)
    with nogil:
        store.lock()
        if merges:
            status = store.sketches.merge(name, slices, count, &grew)
        else:
            status = store.sketches.add(name, slices, count, &grew)
        store.unlock()
    free(slices)
    store.committer.checked_commit(status)
    return grew


def sketch_count(Store store not None, keys):
    """How many different items were added to the HyperLogLogs at `keys` together, estimated."""
    cdef int64_t items = 0
    cdef int status
    cdef size_t count = len(keys)
    cdef Slice* slices = bytes_slices(keys)
    with nogil:
        store.lock()
        status = store.sketches.count(slices, count, &items)
        store.unlock()
    free(slices)
    store._check(status)
    return items


def allow_redis_hash(Store store not None, *, bint by_default):
    """Let restored sketches keep Redis's hash function, and `by_default` give it to new ones."""
    cdef RedisSketches sketches = RedisSketches(store.keyspace)
    sketches.by_default = by_default
    with nogil:
        store.lock()
    store.sketches = sketches
    store.unlock()
