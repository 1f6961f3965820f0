"""What lies behind the horizon; see horizon.pyx.

Invariants: the horizon only grows; `applied` covers it; what a restart begins with is the horizon of the checkpoint,
and frames of the log raise it where they stand, so that every update is joined under the horizon it was joined under.
"""

from everwrite.crdt.clock cimport Vector
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.crdt.state cimport Head
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.merge_repairs.repair_queue cimport RepairQueue
from everwrite.storage.lsm cimport LsmIterator
from everwrite.util.coding cimport Buffer, Slice


cdef class Settling:
    """What the end of a resync still has to do about the keys that the sender has nothing of."""

    cdef Horizon horizons               # the sender's
    cdef const Vector* aimed            # its vector for the current key
    cdef Head horizon                   # that vector, as the context of a key
    cdef Buffer empty                   # this head, encoded: what the sender has of such a key
    cdef PartitionSet scope             # None: of all partitions
    cdef Buffer start                   # the key to go on with; empty: all were looked at

    cdef int aim(self, Slice entry_key) noexcept nogil


cdef class Settler:
    cdef Keyspace keys
    cdef RepairQueue repair_queue
    cdef dict settlings                 # by the number of the resync
    cdef bint noting                    # the keys that others change are noted, since something is being settled
    cdef Buffer noted                   # these, since the last portion: varint length + entry key, repeated

    # As `merge.apply_change`; notes the key while a resync is being settled. All of these need the lock.
    cdef int apply(self, Slice body) noexcept nogil
    cdef int join_state(self, Slice body) noexcept nogil
    cdef bint settle_portion(self, object resync, Horizon horizon, PartitionSet scope) except -1
    cdef int end_settling(self, object resync) except -1
    cdef int _settle_noted(self, LsmIterator* it, Settling settling, Slice keys, Buffer* state) noexcept nogil
    cdef int _settle_next(self, LsmIterator* it, Settling settling, Buffer* state) noexcept nogil
    cdef int _settle_one(self, LsmIterator* it, Settling settling, Buffer* state) noexcept nogil


cdef object raise_horizon(Keyspace keys, horizon, holders, bytes scope)  # as `Store.raise_horizon`, without the sync
