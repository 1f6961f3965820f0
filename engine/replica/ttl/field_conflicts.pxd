"""Removes this store's increments of an expired field when another replica's removal of that field arrives.

Thread safety: needs the lock. The change's key is loaded, and the change is merged next.
"""

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts

cdef bint has_field_ends(const Change* state) noexcept nogil      # needs no key; see crdt/ttl/field_ends.pxd
cdef bint may_end_fields(Keyspace keys, const Change* change) noexcept nogil
cdef int queue_field_leftovers(ExpiryConflicts conflicts, const Change* change) noexcept with gil
