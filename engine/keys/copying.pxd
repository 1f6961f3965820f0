"""Copying and replacing a key. keyspace.pxd has the conventions of `op_*` functions."""

from libc.stdint cimport uint64_t

from everwrite.keys.bounded_counters cimport BoundedCounters
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


# Replace `target`, another key than `source`, by new writes of the value and TTL that `source` shows. 1, or 0 if there
# is no source. These are several changes, so the caller needs an atomic group and rolls it back on an error.
cdef int op_copy(Keyspace keys, BoundedCounters counters, Slice source, Slice target) noexcept nogil
# Record that this store's updates of `key` since its timestamp `after`, a delete and then any writes, are one
# replacement (replacements.pxd). They must all be in the atomic group that is open.
cdef int op_end_replacement(Keyspace keys, Slice key, uint64_t after) noexcept nogil
