"""Keeps a key's head small during an outage, however many of its lifetimes end.

An origin *seals* its ended runs: one entry without a lifetime covers them all, and each is *archived* as a hidden
element. A store that was cut off may have renewed any of them, so every merge *restores* the runs that are needed.
The change that collects the seal *adopts* those: it replaces them by claims, which precede later seals.

Invariant: between merges, an archived run is in the head exactly if it has no seal, or outlasts it. The copy there is
derived. Only the removal of the element removes it.

Thread safety: needs the lock. Functions are about the loaded key, and return a `Status`.
"""

from libc.stdint cimport int64_t, uint8_t

from everwrite.crdt.state cimport TtlEntry
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.record_edits cimport RecordEdit

cdef void seal_runs(Keyspace keys, RecordEdit* edit, int role) noexcept nogil
cdef int restore_runs(Keyspace keys) noexcept nogil     # before `resolve_lifetime`
cdef void adopt_runs(Keyspace keys, RecordEdit* edit) noexcept nogil
# The part of a delta that writes a run's element or, without flags, removes it. The name holds all of the run.
cdef int put_archived_run(Keyspace keys, const TtlEntry* run, uint8_t flags) noexcept nogil
# The removals of the archived runs that had ended by then. Returns 1 if some remain.
cdef int put_ended_runs(Keyspace keys, int64_t upto_ms) noexcept nogil
