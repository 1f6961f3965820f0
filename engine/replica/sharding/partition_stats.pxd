"""The digest of a store's partitions. It takes the lock."""

from everwrite.keys.keyspace cimport Keyspace


cdef object partition_sum(Keyspace keys, int bits, size_t partition)        # of its leaves, as a 128-bit int
