"""The memory limit of the caches of what reads have found out about single keys.

There are five: dead ranges, the tallies of expired fields, their ranges, the ends of sequences, and the shown bitmap.
Each evicts by itself, and may take the same part of `memtable_bytes`. A node's `MemoryShares` counts on that.
"""

from everwrite.keys.keyspace cimport Keyspace


cdef inline size_t key_cache_limit(Keyspace keys) noexcept nogil:
    """The bytes of one cache."""
    return keys.lsm.dead_ranges.memory_max
