"""The count of keys that have expired but are not removed yet, which `Keyspace.live_keys` includes.

A cursor follows the clock along the expiry index, and merges correct the totals behind it. So each key is read once,
however long it waits. The tally is not stored.

Thread safety: needs the lock.
"""

from everwrite.keys.keyspace cimport Keyspace

cdef enum:
    TALLY_STEP = 2000       # the keys that a command may count

# Count up to `limit` more keys, and return how many were read. Does nothing inside an atomic group.
cdef int tally_advance(Keyspace keys, int limit) noexcept nogil
# Call with -1 before the loaded key's head changes, and with 1 afterwards.
cdef void tally_head(Keyspace keys, int sign) noexcept nogil
cdef void tally_reset(Keyspace keys) noexcept nogil
