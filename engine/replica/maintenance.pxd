"""Background work of a store: flushing memory tables, compaction, cutting the log, periodic syncs.

Invariant: a table never knows more than the log.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.identity_file cimport IdentityFile


cdef enum:
    # Memory tables that snapshots froze: so many are flushed by the next round of maintenance, and so many at once.
    SET_ASIDE_MAX = 8
    SET_ASIDE_URGENT = 256


cdef class Maintenance:
    cdef Keyspace keys
    cdef IdentityFile identity_file
    cdef readonly object disk           # the `DiskBudget`
    cdef readonly object compactor
    cdef object reclaimer
    cdef object staging                 # the `Staging`, whose resyncs a checkpoint records
    cdef double compact_at              # steady time before which a failed compaction is not retried
    cdef object __weakref__
    cdef bint sync_interval             # durability `interval`
    cdef uint64_t log_keep_bytes        # UINT64_MAX: what members lack
    cdef int64_t log_keep_ms            # 0: however old
    cdef uint64_t memtable_bytes
    cdef uint64_t replay_bytes          # see `limit_replay`
    cdef uint64_t frozen_at             # log position of the newest freeze
    cdef dict durable_vector
    cdef int64_t last_sync_ms
    cdef public object before_flush     # None, or called before memtables are flushed, which cuts a restart's replay
    cdef bint flush_waits               # the oldest frozen memtable has uncommitted writes
    cdef public bint writers_look       # whether the writers check `Store.crowded` themselves
    cdef object thread                  # None: there are no threads, and each commit does their work
    cdef object wake
    cdef object compaction_thread
    cdef object compaction_wake
    cdef object log_thread
    cdef readonly object forgotten      # the `ForgottenUpdates` of its compactions

    cdef object prepare(self)           # once the keyspace is open
    cdef object start(self, store)      # the threads, which call methods of `store` and refer to it weakly
    cdef object stop(self)              # wait for the threads; returns what a signal handler raised meanwhile, or None
    cdef object finish(self)            # before a clean stop: flush, unless the log is quick to replay
    cdef int make_room_late(self) noexcept with gil
    cdef object freeze(self)
    cdef object _note_position(self)

    # As the methods of `Store`.
    cdef object crowded(self)
    cdef bint _is_crowded(self, int times) noexcept
    cdef object maintain(self)
    cdef object sync_when_due(self)
    cdef object merge_tables(self)
    cdef object compact_all(self, bint keep_log)
