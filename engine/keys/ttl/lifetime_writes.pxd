"""The part with which a local update adds to the loaded key's lifetime record; see crdt/ttl/lifetimes.pxd.

The `record_*` functions append to the delta that has begun. Except for repairs, they need `records_lifetimes`.

Thread safety: needs the lock.
"""

from libc.stdint cimport int64_t

from everwrite.crdt.clock cimport Dot
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer, Slice

cdef bint records_lifetimes(Keyspace keys) noexcept nogil     # a store that has never met another one does not
cdef bint marks_field_ends(Keyspace keys) noexcept nogil      # see crdt/ttl/field_ends.pxd
cdef int record_delete(Keyspace keys, int64_t repeated_ms) noexcept nogil    # with the expiry time that it repeats
# The update drops the TTL of an empty key, or ends the lifetime of an expired one.
cdef int record_restart(Keyspace keys) noexcept nogil
cdef int record_creation(Keyspace keys) noexcept nogil        # of a key that is missing, and has no TTL to drop
cdef int record_update(Keyspace keys) noexcept nogil          # of a key that exists
cdef int record_conditional_ttl(Keyspace keys, int64_t deadline_ms) noexcept nogil
cdef int record_ttl_repair(Keyspace keys) noexcept nogil
# The update `removes` this store's part of the lifetime `ttl`, or only passes `state` on; see `LifetimeEnd`.
cdef int record_leftovers(Keyspace keys, Dot ttl, Dot previous, Slice state, bint removes) noexcept nogil

# The `previous` and `state` of an end of the loaded key's lifetime.
cdef Dot newest_lifetime_end(Keyspace keys) noexcept nogil
cdef int put_ended_state(Keyspace keys, Buffer* into) noexcept nogil
