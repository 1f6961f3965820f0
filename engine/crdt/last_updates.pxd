"""When a client last updated a key, and what remains of that time once garbage collection has dropped a removal."""

cimport cython
from cpython.pythread cimport PyThread_type_lock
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


cdef enum:
    COLLECTED_BUCKETS = 4096


cdef struct ForgottenNote:
    uint64_t key_hash
    uint64_t timestamp                  # 0: the cell is free


@cython.final
cdef class ForgottenUpdates:
    cdef ForgottenNote* notes           # a hash table; a new note may displace the oldest of its neighbours
    cdef PyThread_type_lock lock        # guards `notes`; never held while waiting for the GIL
    cdef readonly uint64_t count        # of all calls of `note`
    cdef readonly uint64_t lost         # the newest timestamp for which the table had no room
    cdef public dict saved              # timestamps by key hash, from earlier processes and other nodes
    cdef uint64_t collected[COLLECTED_BUCKETS]  # by key hash, the newest timestamp in a row that was collected
    cdef public uint64_t collected_before       # the same for all keys and earlier processes

    cdef void note(self, Slice key, uint64_t timestamp) noexcept nogil
    # Record that a key's context has lost a row, or pass 0. Returns an upper bound of all rows that it has lost.
    cdef uint64_t raise_collected(self, Slice key, uint64_t timestamp) noexcept nogil
    # The timestamp of the stored key's newest forgotten update; 0: there is no note.
    cdef uint64_t timestamp_of(self, Slice key) except? 0
