"""The updates that repair conflicts, and what they are built from. expiry_conflicts.pxd says when each is made.

Thread safety: everything needs the lock and the GIL, and works on the loaded key.
"""

from libc.stdint cimport uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef class Repair:
    cdef bytes key

    # Update the key, which `begin` has loaded; the number of changes made.
    cdef int run(self, Keyspace keys) except -1


cdef inline bint is_own(Keyspace keys, uint64_t origin) noexcept nogil:
    return origin >> 16 == keys.own_origin >> 16


cdef inline int checked(Keyspace keys, int status) except -1:
    if status < 0:
        keys.errors.check(status)
    return status


cdef inline bytes copied(Slice data):
    return data.data[: data.size] if data.size else b""
