"""The states of ended lifetimes that are too large for the key's head; see crdt/ttl/lifetimes.pxd.

Each is an element of KIND_ENDED, so that it travels with the key's full state. Its name is the dot of its end. These
elements follow the lifetime record: they are not joined, and are no part of the key's value or digest.

Invariant: a key has such an element for each end that `is_apart`. Compaction drops both once the end is stable.
Thread safety: needs the lock. Functions that return an int return a `Status`.
"""

from everwrite.crdt.change cimport Change
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Head
from everwrite.keys.data_type cimport DataType
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer, Slice


cdef class EndedStatePart(DataType):
    pass


cdef bint has_ends_apart(const Head* head) noexcept nogil
cdef int list_ends_apart(const Head* head, Buffer* dots) noexcept nogil
# After a merge: store and remove the loaded key's elements. `before`: the list of its ends before the merge.
cdef int follow_ends_apart(Keyspace keys, const Change* change, Slice before) noexcept nogil
# These give an empty state if there is none. The first is valid until the next element is loaded.
cdef int load_ended_state(Keyspace keys, Dot end, Slice* state) noexcept nogil
cdef int ended_state_in(Keyspace keys, const Change* change, Dot end, Slice* state) noexcept nogil
