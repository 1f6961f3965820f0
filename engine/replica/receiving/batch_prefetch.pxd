"""Fetches the stored states of a batch's keys before the batch is applied."""

from libc.stdint cimport uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Reader, Slice


cdef enum:
    PREFETCHED_GROUPS = 16


# Overlap the cache misses and disk reads for the next groups of a valid body, and store the hashes of their keys.
# Only the first key of each group counts.
# Returns whether a disk read is under way. Needs the lock.
cdef bint prefetch_groups(Keyspace keys, Reader* r, uint64_t* hashes) noexcept nogil
# Wait until the blocks for a valid body are in memory: those of each group's first keys and elements. It takes the lock
# for the lookups, but never waits with it. Returns whether any came from the disk.
cdef bint load_groups(Keyspace keys, Slice body) noexcept nogil
