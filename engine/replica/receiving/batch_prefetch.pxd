"""Fetches the stored states of a batch's keys before the batch is applied."""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.receiving.decoded_batch cimport DecodedBatch
from everwrite.util.coding cimport Reader


cdef enum:
    PREFETCHED_GROUPS = 16


# Overlap the cache misses and disk reads for the next groups of a valid body, and store the hashes of their keys.
# Only the first key of each group counts.
# Returns whether a disk read is under way. Needs the lock.
cdef bint prefetch_groups(Keyspace keys, Reader* r, uint64_t* hashes) noexcept nogil


@cython.final
cdef class BatchLoad:
    # A replicated merge may queue repairs, which no undo reaches. So its reads come first, in attempts of their own.
    # Thread safety: one thread at a time. The methods take the lock, but never wait with it.
    cdef Keyspace keys
    cdef DecodedBatch batch             # its `is_loaded` is set at the end
    cdef Reader groups, group           # at the first change whose blocks may not be in memory
    cdef int polls                      # times that this change has missed
    cdef bint has_read                  # some block had to come from the disk

    # Look at up to so many changes. Returns whether any has missed.
    cdef bint advance(self, size_t changes) noexcept nogil
    cdef void wait(self) noexcept nogil     # for a thread: until the batch is loaded
