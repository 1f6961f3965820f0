"""Strings: registers and counters. keyspace.pxd has the conventions of `op_*` functions."""

from libc.stdint cimport int64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef int op_get(Keyspace keys, Slice key, Slice* value) noexcept nogil  # 1, 0, ERR_WRONG_TYPE
cdef int load_string(Keyspace keys, Slice key, Slice* value) noexcept nogil  # the same, and the key stays loaded
# 1 written, 0 not (NX/XX). deadline_ms 0: none. With SET_WANT_OLD, *found tells whether *old is set.
cdef int op_set(
    Keyspace keys, Slice key, Slice value, int flags, int64_t deadline_ms, Slice* old, bint* found
) noexcept nogil
# Write the last-writer-wins register under any policy, keeping the TTL.
cdef int set_register(Keyspace keys, Slice key, Slice value) noexcept nogil
cdef int op_increment(Keyspace keys, Slice key, int64_t amount, int64_t* result) noexcept nogil
