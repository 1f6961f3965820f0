"""Conflicts between the end of a key's lifetime on one replica and concurrent updates on this one.

A write to an expired key starts a new lifetime at once, and removes what its replica has seen of the old one. When that
change arrives here, this store may have to repair the result:

- It extended the TTL in time. Then the lifetime did not end, and the removed content is written back.
- It updated the key during the old lifetime, unseen by the writer. Then these updates are removed, too.

A delete replaces the TTL, too. If this store's updates survive it and had another TTL, they get that one back. That
repair is newer than the changes that are still in flight, so it is made again for each of them that sets the TTL.
The second rule also holds for increments of a field with a TTL of its own.
The repairs of renumbering_repairs.pxd use the same queue.

Only the store that made the extension or the updates repairs, with ordinary changes of its own. Content is held
until the writer's backlog has arrived, so that it does not override the later writes in it.

Thread safety: `repair` takes the lock; the other methods need it.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.clock cimport Dot
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef class ExpiryConflicts:
    cdef Keyspace keys
    cdef public bint enabled
    cdef list pending
    cdef list urgent                    # repairs that must precede the next change of their key
    cdef bint has_urgent
    cdef dict watched                   # by key, the extensions that some replica has missed
    cdef bint watching
    cdef dict restored                  # recent LostTtl repairs, by the timestamp of their update
    cdef uint64_t newest_restored
    cdef dict progress                  # by origin: its applied timestamp, and when that last moved (Unix ms)

    # As `merge.apply_change`, and queues the repair that the change calls for.
    cdef int apply(self, Slice body) noexcept nogil
    cdef int repair_urgent(self) noexcept with gil
    # Make up to `limit` queued repairs; how many updates that took. With `wait`, only those that are due.
    cdef int repair(self, bint wait, int limit) except -1

    cdef int _merge_extended(self, const Change* change, Dot ended) noexcept with gil
    cdef int _merge_field_ends(self, const Change* change, int64_t now_ms) noexcept with gil
    cdef int _merge_watching_deletes(self, const Change* change) noexcept nogil
    cdef int _watch(self, object repair) except -1
    cdef int _unwatch_stable(self) except -1
    cdef int _forget_removed(self, const Change* change) noexcept with gil
    cdef int _queue_lost_ttl(self, int64_t deadline) noexcept with gil
    cdef int _follow_restored_ttl(self, const Change* change) noexcept with gil
    cdef int _run(self, object repair) except -1
    cdef int _queue_renumbering(self, const Change* change) noexcept with gil
    cdef int _queue_leftovers(self, Dot ended) noexcept with gil
    cdef bint _caught_up(self, origin, int64_t since_ms) except -1

    cdef inline int after_frame(self, int status) noexcept nogil:
        """To be called with the status of logging the frame that holds the applied changes."""
        return self.repair_urgent() if self.has_urgent and status >= 0 else status
