"""When a client last updated a key, and what remains of that time once garbage collection has dropped a removal."""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.crdt.clock cimport Vector
from everwrite.crdt.state cimport Head
from everwrite.util.coding cimport Slice


# The timestamp of the newest update by a client that the head still shows; 0: it shows none.
cdef uint64_t newest_client_update(const Head* head) noexcept nogil
# Whether that update, `newest`, has removed a key that is now dead because its TTL had passed.
# `known` has the origins that the store has met.
cdef bint has_ended_by_expiry(const Head* head, uint64_t newest, const Vector* known) noexcept nogil
# `newest_client_update`, or 0 for a dead key that does not show a client's delete.
cdef uint64_t forgettable_update(const Head* head, const Vector* known) noexcept nogil


@cython.final
cdef class ForgottenUpdates:
    # By Redis Cluster slot. Only compaction writes them, and they only rise, so readers need no lock.
    cdef uint64_t* timestamps
    cdef readonly uint64_t newest       # of all slots

    cdef void note(self, Slice key, uint64_t timestamp) noexcept nogil
