"""The store: a keyspace in a directory, and the objects that work on it.

Native callers (the server's tick) take the lock once, run many operations, let go of the
lock, then call `committer.commit`, and only then answer.
No component refers back to the store, so a store that is dropped without `close` is freed at once.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.clock cimport HybridClock
from everwrite.types.bounded_counters.bounded_counters cimport BoundedCounters
from everwrite.keys.changes.change_log cimport ChangeLog
from everwrite.types.lists.deques cimport Deques
from everwrite.keys.error_state cimport ErrorState
from everwrite.types.hyperloglog.hyperloglog cimport Sketches
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.sampling cimport Sampler
from everwrite.types.lists.sequences cimport Sequences
from everwrite.replica.commit cimport Committer
from everwrite.replica.identity_file cimport IdentityFile
from everwrite.replica.receiving.inbound cimport BatchApplier
from everwrite.replica.maintenance cimport Maintenance
from everwrite.replica.sharding.purge cimport Purger
from everwrite.replica.sending.recent_batches cimport RecentBatches


cdef class Store:
    cdef object __weakref__

    cdef HybridClock clock
    cdef ErrorState errors
    cdef ChangeLog log
    cdef Keyspace keyspace
    cdef IdentityFile identity_file
    cdef readonly Maintenance maintenance   # has the controls of the background work
    cdef Committer committer
    cdef BatchApplier receiver
    cdef Purger purger
    cdef RecentBatches recent_batches

    # The data types that need working memory; the others are functions of the keyspace.
    cdef Sketches sketches
    cdef BoundedCounters bounded_counters
    cdef Sequences sequences
    cdef Deques deques
    cdef Sampler sampler

    cdef readonly object durability
    cdef readonly uint64_t store_id
    cdef readonly object files
    cdef object lock_file
    cdef object snapshots               # a WeakSet of FrozenStore; under the lock
    cdef uint64_t torn_bytes            # cut off the log's end at the last open

    cdef uint64_t average_change_bytes(self) noexcept nogil

    cdef inline void lock(self) noexcept nogil:
        self.keyspace.lock()

    cdef inline bint trylock(self) noexcept nogil:
        return self.keyspace.trylock()

    cdef inline void unlock(self) noexcept nogil:
        self.keyspace.unlock()

    cdef inline int _check(self, int status) except? -1:
        return status if status >= 0 else self.errors.check(status)
