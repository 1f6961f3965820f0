"""The removal of expired keys."""

from everwrite.keys.keyspace cimport Keyspace


# Remove keys that are past their deadline, until these and their elements are `limit` or more. Returns how many
# keys were looked at, or removed with their elements if that is more.
cdef int op_reap(Keyspace keys, int limit) noexcept nogil
cdef bint reap_due(Keyspace keys) noexcept nogil
