"""Reads a store's log without the effects of void writes."""

from libc.stdint cimport uint64_t

from everwrite.crdt.write_ranges cimport WriteRanges
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer
from everwrite.wal.reader cimport WalReader


cdef class LogReader(WalReader):
    cdef Keyspace keys
    cdef Buffer blanked
    cdef uint64_t frame_start           # of the frame that `next` has returned last


cdef LogReader read_log(Keyspace keys, uint64_t position)
# Whether the written log has one of `writes` between two positions. It does not take the lock.
cdef bint log_has(Keyspace keys, WriteRanges writes, uint64_t start, uint64_t end) except -1
