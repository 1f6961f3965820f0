"""The digest of partitions; see partition_stats.pxd."""


from everwrite.crdt.digest cimport LEAF_BITS, no_sum, sum_add
from everwrite.crdt.state cimport Sum
from everwrite.keys.keyspace cimport Keyspace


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
