"""The store: typed keys over files, and what goes between stores.

Native callers (the server's tick) take the lock once, run many operations, let go of the
lock, then call `commit`, and only then answer.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.clock cimport Vector
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.keys.datatypes cimport (
    KIND_MAP,
    KIND_NONE,
    KIND_SET,
    KIND_STRING,
    SET_KEEPTTL,
    SET_NX,
    SET_WANT_OLD,
    SET_XX,
    Kind,
    SetFlag,
)
from everwrite.keys.scans cimport Elements, Keys
from everwrite.replica.inbound cimport InboundKeyspace
from everwrite.util.coding cimport Buffer


cdef class Store(InboundKeyspace):
    cdef object _collect_states(
        self, bytes start, const Vector* held, bint settled, const Vector* only, PartitionSet scope, Buffer* body
    )
    cdef bint _lets_go(self, PartitionSet answered) except -1
    cdef uint64_t average_change_bytes(self) noexcept nogil
