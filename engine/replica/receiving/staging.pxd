"""What waits to be joined; see staging.pyx.

Invariant: nothing here is part of any key's state, of `applied` or of the log.
"""

from libc.stdint cimport int64_t, uint8_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.parts cimport PartStore
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef class Staging:
    cdef Keyspace keys
    cdef dict resync                    # states of a resync received so far: id -> indexes
    cdef dict joined                    # by id: the number of its first batches that are joined as a whole
    # States that groups wait for: key -> origin -> (bytes, context, that origin's last update which may need it).
    # Several links may wait for one key. The origin of a state that was sent ahead is 0.
    cdef dict kept
    cdef size_t kept_bytes              # in memory
    cdef object scratch                 # a `ScratchSpace` for the others
    cdef PartStore parts                # of states that aren't whole yet
    cdef list deferred                  # (resync, key, state) that records have completed, in the order of their joins
    cdef int64_t set_aside_ms           # when one of either came last
    cdef forget_idle(self)
    cdef list take_parts(self, object scope, const uint8_t* data, size_t size, bint groups)
    cdef object supply_state(self, need, bytes state)       # as `Store.supply_state`


# The causal context of a full state that is valid, as a dict of origin to timestamp.
cdef dict context_of(const Change* change)
# A full state, whose start is valid, up to its first element.
cdef Slice head_of_state(Slice state) noexcept nogil
