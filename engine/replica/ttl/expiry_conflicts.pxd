"""Schedules the repair of renumbering_repairs.pxd, and that of a hidden bounded counter. Each is a callable.

Only a store that has updated the key repairs, with ordinary changes of its own. It does so at once, or queues the
repair while its disk is full. Clients cannot write then, so only keys that they have already updated are queued.

Thread safety: `repair` takes the lock; the other methods need it.
"""

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef class ExpiryConflicts:
    cdef Keyspace keys
    cdef public bint enabled
    cdef list urgent                    # (key, repair) that must precede the next change of their key
    cdef bint has_urgent
    cdef dict due                       # by key, oldest first: the repairs that wait for disk space

    # As `merge.apply_change`, and queues the repair that the change calls for.
    cdef int apply(self, Slice body) noexcept nogil
    cdef int repair_urgent(self) noexcept with gil
    cdef int repair(self, int limit) except -1          # up to `limit` queued ones; returns their number

    cdef int _queue(self, const Change* unmerged) noexcept with gil
    cdef int _run(self, bytes key, object repair) except -1

    cdef inline int after_frame(self, int status) noexcept nogil:
        """To be called with the status of logging the frame that holds the applied changes."""
        return self.repair_urgent() if self.has_urgent and status >= 0 else status
