"""The part with which a local update changes the loaded key's lifetime record; see crdt/ttl/lifetimes.pxd.

Operations state only what they mean: PART_EXPIRY for a TTL, and PART_DEADLINE_OVER for the end of one. The part that
is derived here adds what the writer had seen. A change without it merges its TTL as a register, as release 0.6 does.

Thread safety: needs the lock.
"""

from libc.stdint cimport int64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Head
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice

cdef bint has_other_writers(Keyspace keys, Slice key) noexcept nogil       # another region, or another embedded store
cdef bint shares_lifetimes(Keyspace keys, Slice key) noexcept nogil    # it has some, and they can read TTL entries
cdef bint may_share_lifetimes(Keyspace keys, Slice key) noexcept nogil     # it does, or may after a sync
# An ordered creation may take a lock, so it leaves its origin's unstable basis. A late delete would then defeat the
# origin's hidden writes only at some replicas, so it removes them.
cdef bint takes_new_basis(Keyspace keys) noexcept nogil
# Whether a write of the loaded, expired key only hides the old content, because a renewal may still arrive.
cdef bint hides_expired_content(Keyspace keys) noexcept nogil
# Whether the origin's next write belongs to another lifetime than `write`.
cdef bint leaves_lifetime(const Head* head, Dot write) noexcept nogil
# Appended to the finished `keys.delta`, which is parsed as `change`, if it needs one.
cdef int put_lifetime(Keyspace keys, const Change* change) noexcept nogil

# These make a change of their own and return 1, or return 0 if there is nothing to do.
cdef bint has_ended_lifetime(Keyspace keys) noexcept nogil      # which still shows beside a longer one
cdef int hide_ended_lifetimes(Keyspace keys) noexcept nogil
cdef int drop_hidden_writes(Keyspace keys, int64_t upto_ms) noexcept nogil     # some of those that had ended by then
