"""Decides whether this store's updates of a key have expired for good when another replica deletes or ends the key.

Updates are removed only if they had expired by this store's own TTL. A log brings TTLs that a state no longer shows, so
that TTL is noted when the first change overturns it, and kept until the writer's backlog has arrived. The decision is
then a function of the note and of the joined lifetime record, whatever the order of the changes in between.

Thread safety: needs the lock. The key is loaded.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport TtlWrite
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts
from everwrite.replica.ttl.expiry_repairs cimport Leftovers
from everwrite.util.coding cimport Slice


cdef struct Standing:
    # The lifetime of this store's updates, as the key's head shows it.
    TtlWrite ttl            # and the write that gave it
    bint holds              # that write has set it; otherwise its condition failed
    Dot reset               # the newest delete or restart
    Dot removal             # the newest delete or replacement
    Dot ended               # the newest write of a TTL whose lifetime has ended
    uint64_t updated        # the timestamp of this store's newest update


cdef class Lapse(Leftovers):
    cdef Standing before    # the first of the merges
    cdef bint is_over       # by the record as of the last one


cdef Standing standing_of(Keyspace keys) noexcept nogil
cdef bint may_lapse(Keyspace keys, const Standing* before, bint has_lapses) noexcept nogil    # after a merge
# Start or update the key's `Lapse`. `previous` and `state`: as in a `LifetimeEnd`, from before the merge.
cdef int follow_lapse(ExpiryConflicts conflicts, const Standing* before, Dot previous, Slice state) except -1
# After the merge of an end, unless a `Lapse` does so: pass `state` on to a third store that has extended the TTL.
cdef int show_removals(ExpiryConflicts conflicts, Dot previous, Slice state) except -1
cdef Lapse find_lapse(ExpiryConflicts conflicts)        # None if it has none, or a client has updated the key since
