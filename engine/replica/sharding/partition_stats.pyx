"""The size and digest of partitions; see partition_stats.pxd."""

from libc.stdint cimport uint64_t
from libc.stdlib cimport calloc, free

from everwrite.crdt.digest cimport LEAF_BITS, no_sum, sum_add
from everwrite.crdt.state cimport SPACE_ELEMENT, SPACE_USER, Sum
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.lsm cimport LsmIterator
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, load_u32_big, put_bytes, put_u8, slice_of,
)
from everwrite.util.status cimport Status

cdef enum PartitionStatsTuning:
    WEIGHED_AT_ONCE = 1000          # entries, before others get the lock


cdef object partition_sizes(Keyspace keys, int bits):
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


cdef object partition_sum(Keyspace keys, int bits, size_t partition):
    cdef Sum sum = no_sum()
    cdef size_t width
    cdef size_t i
    if not 0 <= bits <= LEAF_BITS or partition >> bits:
        raise ValueError(f"there is no partition {partition} of {bits} bits")
    width = <size_t>1 << (LEAF_BITS - bits)
    with nogil:
        keys.lock()
        for i in range(partition * width, (partition + 1) * width):
            sum_add(&sum, keys.leaves[i])
        keys.unlock()
    return sum.low | <object>sum.high << 64
