"""Schedules the repairs of field_conflicts.pxd and renumbering_repairs.pxd, and that of a hidden bounded counter.

Only a store that has updated the key repairs, with ordinary changes of its own. A repair that could
override the writer's later changes waits until its backlog has arrived.

Thread safety: `repair` takes the lock; the other methods need it.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.ttl.repair_table cimport RepairTable
from everwrite.util.coding cimport Slice


cdef class ExpiryConflicts:
    cdef Keyspace keys
    cdef public bint enabled
    cdef list urgent                    # repairs that must precede the next change of their key
    cdef bint has_urgent
    cdef RepairTable due
    cdef RepairTable waiting            # for the backlogs of their `writers`
    cdef readonly bint has_more         # the last `repair` has stopped among repairs that found nothing to do
    cdef bint has_noted_fields          # there may be `NotedFields` in `waiting`
    cdef dict progress                  # by origin: its applied timestamp, and when that last moved (Unix ms)

    # As `merge.apply_change`, and queues the repair that the change calls for.
    cdef int apply(self, Slice body) noexcept nogil
    cdef int repair_urgent(self) noexcept with gil
    # Make up to `limit` queued repairs; how many updates that took. With `wait`, only those that are due.
    cdef int repair(self, bint wait, int limit) except -1

    cdef int queue(self, object repair) except -1
    cdef int queue_urgent(self, object repair) except -1
    cdef int fail(self, object error) noexcept          # for native callers, which take no exception

    cdef int _queue_renumbering(self, const Change* change) noexcept with gil
    cdef int _run(self, object repair) except -1
    cdef int _start(self, object repair) except -1
    cdef int _run_first(self, RepairTable table, bint wait, int limit) except -2
    cdef bint _caught_up(self, origin, int64_t since_ms) except -1

    cdef inline int after_frame(self, int status) noexcept nogil:
        """To be called with the status of logging the frame that holds the applied changes."""
        return self.repair_urgent() if self.has_urgent and status >= 0 else status
