"""Conflicts between the end of a key's lifetime on one replica and concurrent updates on this one.

A write to an expired key starts a new lifetime at once, and removes what its replica has seen of the old one. When that
change arrives here, this store may have to repair the result:

- It extended the TTL in time. Then the lifetime did not end, and the removed content is written back.
- It updated the key during the old lifetime, unseen by the writer. Then these updates are removed, too.

Only the store that made the extension or the updates repairs, with ordinary changes of its own. Repairs wait in memory
until the writer's backlog has arrived, so that they never override its later writes.

Thread safety: `apply` needs the lock; `repair` takes it.
"""

from libc.stdint cimport int64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.clock cimport Dot
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef class ExpiryConflicts:
    cdef Keyspace keys
    cdef public bint enabled
    cdef list pending
    cdef dict progress                  # by origin: its applied timestamp, and when that last moved (Unix ms)

    # As `merge.apply_change`, and queues the repair that the change calls for.
    cdef int apply(self, Slice body) noexcept nogil
    # Make up to `limit` queued repairs; how many updates that took. With `wait`, only those that are due.
    cdef int repair(self, bint wait, int limit) except -1

    cdef int _merge_extended(self, const Change* change, Dot ended) noexcept with gil
    cdef int _queue_leftovers(self, Dot ended) noexcept with gil
    cdef bint _caught_up(self, origin, int64_t since_ms) except -1
