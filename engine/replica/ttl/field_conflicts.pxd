"""Removes this store's increments of an expired field when another replica's removal of that field arrives.

A log can bring a third store's write of the field before that removal, where a state brings both at once. So the
field's TTL is noted before the first such change of a backlog, and the removal is judged by the note.

Thread safety: needs the lock. The change's key is loaded, and the change is merged next.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts
from everwrite.replica.ttl.expiry_repairs cimport Repair


cdef class NotedFields(Repair):
    cdef object lifetimes        # a `ScratchMap`: by field, the timestamp from which an ended TTL ends it too
    cdef uint64_t updated        # the timestamp of this store's newest update of the key


cdef bint has_field_ends(const Change* state) noexcept nogil      # needs no key; see crdt/ttl/field_ends.pxd
cdef int follow_fields(ExpiryConflicts conflicts, Keyspace keys, const Change* change) noexcept nogil
# None if the loaded key has none, or a client has updated it since.
cdef NotedFields find_noted_fields(ExpiryConflicts conflicts)
