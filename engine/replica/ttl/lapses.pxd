"""Decides whether this store's updates of a key have expired for good when another replica deletes or ends the key.

Updates are removed only if they had expired by this store's own TTL. A log brings TTLs that a state no longer shows, so
a `Lapse` notes the key's standing before the first change of a backlog, and keeps it until the backlog has arrived. The
decision is then a function of the note and of the joined lifetime record, whatever the order of the changes in between.

Thread safety: needs the lock. The key is loaded.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.clock cimport Dot
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts
from everwrite.replica.ttl.expiry_repairs cimport Leftovers
from everwrite.replica.ttl.standing cimport Standing
from everwrite.util.coding cimport Slice


cdef class Lapse(Leftovers):
    cdef Standing before    # the first of the merges
    cdef Standing latest    # after the last one
    cdef int stable         # how many of its updates were stable then
    cdef bint is_over       # by the record as of the last one

    cdef int decide(self, Keyspace keys) except -1


# After a merge: whether the key has a TTL or a record, and other stores may lack updates of this one.
cdef bint may_lapse(Keyspace keys, const Standing* before) noexcept nogil
cdef bint overturns_expiry(Keyspace keys, const Standing* before) noexcept nogil    # the merge has, or has caused one
# Update the key's `Lapse`, or start one that waits for the origin `writer` unless that is 0.
# `previous` and `state`: as in a `LifetimeEnd`, from before the merge.
cdef int follow_lapse(
    ExpiryConflicts conflicts, const Standing* before, uint64_t writer, Dot previous, Slice state
) except -1
# After the merge of an end, unless a `Lapse` does so: pass `state` on to a third store that has extended the TTL.
cdef int show_removals(ExpiryConflicts conflicts, Dot previous, Slice state) except -1
# None if it has none, or if its decision is final: a client has updated the key, or the record may have been collected.
cdef Lapse find_lapse(ExpiryConflicts conflicts)
