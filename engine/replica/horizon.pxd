"""What lies behind the horizon; see horizon.pyx.

Invariants: the horizon only grows; `applied` covers it; what a restart begins with is the horizon of the checkpoint,
and frames of the log raise it where they stand, so that every update is joined under the horizon it was joined under.
"""

from everwrite.crdt.clock cimport Vector
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.crdt.state cimport Head
from everwrite.replica.staging cimport AsideKeyspace
from everwrite.storage.lsm cimport LsmIterator
from everwrite.util.coding cimport Buffer, Slice


cdef class Settling:
    """What the end of a resync still has to do about the keys that the sender has nothing of."""

    cdef Head horizon                   # the sender's, as the context of a key
    cdef Buffer empty                   # this head, encoded: what the sender has of such a key
    cdef PartitionSet scope             # None: of all partitions
    cdef Buffer start                   # the key to go on with; empty: all were looked at


cdef class HorizonKeyspace(AsideKeyspace):
    cdef dict settlings                 # by the number of the resync
    cdef bint noting                    # the keys that others change are noted, since something is being settled
    cdef Buffer noted                   # these, since the last portion: varint length + entry key, repeated

    # Raise `applied` or the horizon, and log that. Needs the lock.
    cdef int _log_vector(self, int kind, Vector* held, dict dots) except -1
    cdef int _write_durably(self) except? -1
    cdef int apply_change(self, Slice body) noexcept nogil
    # Both need the lock.
    cdef bint _settle_portion(self, object resync, dict horizon, PartitionSet scope) except -1
    cdef int _end_settling(self, object resync) except -1
    cdef int _settle_noted(self, LsmIterator* it, Settling settling, Slice keys, Buffer* state) noexcept nogil
    cdef int _settle_next(self, LsmIterator* it, Settling settling, Buffer* state) noexcept nogil
    cdef int _settle_one(self, LsmIterator* it, Settling settling, Buffer* state) noexcept nogil
    cdef int join_state(self, Slice body) noexcept nogil
