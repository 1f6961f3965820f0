"""Whole states of keys, for a store that the log can't serve."""

from everwrite.keys.keyspace cimport Keyspace


cdef object wanted_partitions(Keyspace keys, store_ids, partitions, int bits)
