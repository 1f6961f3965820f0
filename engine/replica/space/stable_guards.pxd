"""Lowers the guards that only repeat another member's horizon (docs/internals/formats/change.md#guards).

A writer's horizon is part of every key's context, so it appears in the guards of its changes. A selective store whose
own horizon is lower would pull each of these keys, even where it is known to hold all of these updates.
"""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.clock cimport Vector
from everwrite.crdt.horizons cimport Horizon
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef class StableGuards:
    cdef Keyspace keys
    cdef Vector members         # the first origins of the stores whose reports vouch for this store's partitions
    cdef Vector stable          # the maximum of the announced horizons that counted such a report
    cdef Horizon scoped         # the same for announced scopes
    cdef dict taken             # the announcements in `scoped`, by store
    cdef bint current           # `stable` was refreshed for the present group

    # As `Store.trust_horizons`.
    cdef trust(self, store_ids)
    # An equivalent of a valid group whose guards fit the store as far as they are stable; None if none was lowered.
    # Needs the lock.
    cdef bytes lowered(self, Slice group)

    cdef int _lower(self, uint64_t origin, uint8_t* timestamp) except -1
    cdef bint _is_announced(self, uint64_t origin, uint64_t timestamp) noexcept
    cdef int _read_horizons(self, bint scoped) except -1
    cdef int _take_scopes(self, bytes store, bytes announcements) except -1
    cdef int _take_horizon(self, Slice dots, Vector* into) noexcept nogil
