"""Schedules the changes that a merge calls for, as callables: the repair of renumbering_repairs.pxd, that of a hidden
bounded counter, and the tick that hides an ended lifetime.

They are ordinary changes of this store. It makes them at once, or queues them while its disk is full.

Thread safety: `repair` takes the lock; the other methods need it.
"""

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef class RepairQueue:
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
