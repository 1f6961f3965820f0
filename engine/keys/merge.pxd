"""Joining a change, local or replicated, into the loaded key.

Thread safety: needs the lock.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef enum Merge:
    MERGED = 0
    DUPLICATE = 1          # the context covers it already


cdef int check_guards(Keyspace keys, const Change* change) noexcept nogil  # OK, ERR_GUARD, or DUPLICATE
# Whether a change is an edit of another value than the loaded key's.
cdef bint lacks_base(Keyspace keys, const Change* change) noexcept nogil
# Where an `Attempt` may miss, so may the merge: see `undoable_end`. Any other error leaves the store failed.
cdef int merge_change(Keyspace keys, const Change* change) noexcept nogil
cdef int apply_change(Keyspace keys, Slice body) noexcept nogil  # load, guard, merge; no logging
# Move a user's key in the index of expiries, from and to Unix ms; 0: no deadline.
# `created`: the timestamp of the update, if this store is creating the key with that TTL; otherwise 0.
cdef int index_expiry(Keyspace keys, Slice key, int64_t before, int64_t after, uint64_t created) noexcept nogil
# Whether the merge of a change into the loaded key may read more than its head.
cdef bint merge_may_read(Keyspace keys, const Change* change) noexcept nogil
# As `merge_change`, for a caller that rolls its atomic group back after any error. The store does not fail.
cdef int try_merge(Keyspace keys, const Change* change) noexcept nogil
