"""Keeps a key's head small during an outage, however many of its lifetimes end.

An origin *seals* its ended runs: one entry without a lifetime covers them all, and each is *archived* as a hidden
element. A store that was cut off may have renewed any of them, so every merge *restores* the runs that are needed.

Invariant: between merges, an archived run is in the head exactly if it outlasts the sealed entries that cover it.
The copy there is derived. Only the removal of the element removes it.

Thread safety: needs the lock. Functions are about the loaded key, and return a `Status`.
"""

from libc.stdint cimport int64_t

from everwrite.crdt.state cimport TtlEntry
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.record_edits cimport RecordEdit

cdef void seal_runs(Keyspace keys, RecordEdit* edit, int role) noexcept nogil      # the own ones of a role
cdef int restore_runs(Keyspace keys) noexcept nogil                                 # before `resolve_lifetime`
# The part of a delta that removes a restored run from the archive.
cdef int put_run_removal(Keyspace keys, const TtlEntry* run) noexcept nogil
# The same for some archived runs that had ended by then. Returns 1 if it has not looked at all.
cdef int put_ended_runs(Keyspace keys, int64_t upto_ms) noexcept nogil
