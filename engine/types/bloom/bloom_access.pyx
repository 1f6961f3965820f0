"""Python bindings of the operations on Bloom filters."""

from libc.stdint cimport int64_t, uint8_t
from libc.stdlib cimport free

import operator

from everwrite.bindings.access cimport borrowed
from everwrite.crdt.state cimport KIND_BLOOM
from everwrite.keys.atomic cimport atomic_begin, atomic_finish
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.types.bloom.filters cimport FilterInfo, filter_has, filter_info, op_filter_add, op_filter_reserve
from everwrite.types.bloom.layers cimport (
    FILTER_CAPACITY_MAX, FILTER_ERROR_RATE_MIN, FilterParameters, default_parameters,
)
from everwrite.util.arguments cimport bytes_slices
from everwrite.util.coding cimport Slice

from everwrite.bindings.postponed_writes import repeats_postponed
from everwrite.errors import TooLargeError


@repeats_postponed
def bloom_reserve(Store store not None, bytes key not None, double error_rate, capacity, expansion):
    """Create a filter, and return False if the key has one. `expansion` is 0 for one that does not scale."""
    if not FILTER_ERROR_RATE_MIN <= error_rate < 1:
        raise ValueError(f"error_rate is {error_rate}; it must be at least {FILTER_ERROR_RATE_MIN} and below 1")
    if not 0 < operator.index(capacity) <= FILTER_CAPACITY_MAX:
        raise ValueError(f"capacity is {capacity}; it must be between 1 and {FILTER_CAPACITY_MAX}")
    cdef FilterParameters parameters = FilterParameters(error_rate, capacity, expansion, capacity, 0)
    cdef int status
    with nogil:
        store.lock()
        status = op_filter_reserve(store.keyspace, borrowed(key), &parameters)
        store.unlock()
    store.committer.checked_commit(status)
    return status > 0


cdef int64_t _add_atomically(Keyspace keys, Slice key, Slice* items, size_t count, uint8_t* added) noexcept nogil:
    cdef FilterParameters parameters = default_parameters()
    if keys.atomic or count == 1:
        return op_filter_add(keys, key, &parameters, items, count, added)
    cdef int status = atomic_begin(keys)
    if status < 0:
        return status
    cdef int64_t done = op_filter_add(keys, key, &parameters, items, count, added)
    return atomic_finish(keys, <int>min(done, 0)) or done


@repeats_postponed
def bloom_add(Store store not None, bytes key not None, items):
    """Add items (a sequence of bytes), and return for each whether it was new. Raises TooLargeError once it is full."""
    cdef size_t count = len(items)
    cdef bytearray added = bytearray(count)
    cdef uint8_t* flags = added
    cdef Slice* slices = bytes_slices(items)
    cdef int64_t done
    with nogil:
        store.lock()
        done = _add_atomically(store.keyspace, borrowed(key), slices, count, flags)
        store.unlock()
    free(slices)
    store.committer.checked_commit(<int>min(done, 0))
    if <size_t>done < count:
        raise TooLargeError(f"the filter does not scale, and is full: it has taken only the first {done} of the items")
    return [flag != 0 for flag in added]


def bloom_contains(Store store not None, bytes key not None, items):
    """For each item (bytes), whether it may have been added."""
    cdef size_t i, count = len(items)
    cdef bytearray found = bytearray(count)
    cdef uint8_t* flags = found
    cdef Slice* slices = bytes_slices(items)
    cdef int status
    with nogil:
        store.lock()
        status = store.keyspace.begin_as(borrowed(key), KIND_BLOOM)
        for i in range(count if status > 0 else 0):
            if (status := filter_has(store.keyspace, slices[i])) < 0:
                break
            flags[i] = status
        store.unlock()
    free(slices)
    store._check(status)
    return [flag != 0 for flag in found]


def bloom_info(Store store not None, bytes key not None):
    """The error rate, capacity, whether it scales, items and stored bytes of a filter; None without the key."""
    cdef FilterInfo info
    cdef int status
    with nogil:
        store.lock()
        status = store.keyspace.begin_as(borrowed(key), KIND_BLOOM)
        if status > 0:
            status = filter_info(store.keyspace, &info) or 1
        store.unlock()
    if not store._check(status):
        return None
    return info.parameters.error_rate, info.parameters.capacity, info.parameters.expansion != 0, info.items, info.size
