"""The size and digest of a store's partitions. These functions take the lock."""

from everwrite.keys.keyspace cimport Keyspace


cdef object partition_sizes(Keyspace keys, int bits)                        # as `Store.partition_sizes`
cdef object partition_sum(Keyspace keys, int bits, size_t partition)        # of its leaves, as a 128-bit int
