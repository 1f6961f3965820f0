"""What a store says of the partitions that it holds; see purge.pyx."""

from libc.stdint cimport uint64_t

from everwrite.crdt.partitions cimport PartitionSet
from everwrite.replica.horizon cimport HorizonKeyspace
from everwrite.util.coding cimport Buffer


cdef class PurgingKeyspace(HorizonKeyspace):
    # Of each leaf that is being purged: whether it was looked through.
    cdef dict purging
    # What was found in some of them and is yet to be taken out, and these leaves.
    cdef list purge_keys
    cdef dict purge_leaves

    cdef int _mark(self, int what, PartitionSet partitions) except -1
    cdef int _log_buffer(self, Buffer* frame) except -1
    cdef int _weigh(self, Buffer* start, int bits, uint64_t* counts) noexcept nogil
    cdef object _sum_of(self, int bits, size_t partition)
