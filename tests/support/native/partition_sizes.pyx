"""Counts what a store holds of each partition."""

from libc.stdint cimport uint64_t
from libc.stdlib cimport calloc, free

from everwrite.crdt._native cimport LEAF_BITS, SPACE_ELEMENT, SPACE_USER
from everwrite.keys._native cimport Keyspace
from everwrite.replica._native cimport Store
from everwrite.storage._native cimport LsmIterator
from everwrite.util._native cimport (
    Buffer, Slice, Status, buffer_free, buffer_init, buffer_slice, load_u32_big, put_bytes, put_u8, slice_of,
)

cdef enum PartitionStatsTuning:
    WEIGHED_AT_ONCE = 1000          # entries, before others get the lock


def partition_sizes(Store store not None, int bits):
    """The stored keys, deleted ones too, and the uncompressed bytes of each of 2 ** `bits` partitions: two lists."""
    cdef Keyspace keys = store.keyspace
    cdef Buffer start
    cdef uint64_t* counts
    cdef size_t partitions = <size_t>1 << bits
    cdef size_t i
    cdef int status = 1
    if not 0 <= bits <= LEAF_BITS:
        raise ValueError(f"{bits} bits of a partition's number; it has 0 to {LEAF_BITS}")
    counts = <uint64_t*>calloc(2 * partitions, sizeof(uint64_t))
    buffer_init(&start)
    try:
        if counts == NULL or put_u8(&start, SPACE_USER):
            raise MemoryError("out of memory for the sizes of partitions")
        with nogil:
            while status == 1:
                keys.lock()
                status = keys.errors.failed if keys.errors.failed else _weigh(keys, &start, bits, counts)
                keys.unlock()
        keys.errors.check(status)
        return [counts[2 * i] for i in range(partitions)], [counts[2 * i + 1] for i in range(partitions)]
    finally:
        buffer_free(&start)
        free(counts)


cdef int _weigh(Keyspace keys, Buffer* start, int bits, uint64_t* counts) noexcept nogil:
    cdef LsmIterator* it = keys.lsm.iterator()
    cdef Slice stored
    cdef Slice key
    cdef size_t left = PartitionStatsTuning.WEIGHED_AT_ONCE
    cdef uint64_t* counted
    cdef int status
    if it == NULL:
        return Status.ERR_MEMORY
    status = keys.lsm.seek(it, buffer_slice(start))
    while status == 1:
        stored = keys.lsm.key(it)
        if stored.data[0] > SPACE_ELEMENT:
            status = 0
            break
        if left == 0:
            start.size = 0
            status = 1 if put_bytes(start, stored.data, stored.size) == 0 else <int>Status.ERR_MEMORY
            break
        left -= 1
        key = slice_of(stored.data + 1, stored.size - 1)
        if stored.data[0] == SPACE_ELEMENT:
            key = slice_of(stored.data + 5, load_u32_big(stored.data + 1))
        counted = &counts[2 * keys.placement.partition(key, bits)]
        counted[0] += stored.data[0] == SPACE_USER
        counted[1] += stored.size + keys.lsm.value(it).size
        status = keys.lsm.next(it)
    keys.lsm.iterator_free(it)
    return status
