"""Makes replicas merge a delete before the writes that have followed it.

A yielding write absorbs the writes that it replaces, so a delete that defeats it must not be older than those.
"""

from everwrite.crdt.change cimport PART_ELEMENT, put_dot
from everwrite.crdt.clock cimport Dot, vector_covers
from everwrite.keys.delete_wins cimport may_yield
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport put_slice, put_u8, slice_of


cdef inline int put_delete_guard(Keyspace keys, int kind) noexcept nogil:
    """Add the register's dot to the delta's guard while it is unstable, as a removal from the element b"\\0"."""
    cdef Dot dot = keys.head.dot
    cdef bint is_stable = vector_covers(keys.key_horizon(), dot.origin, dot.timestamp)
    if is_stable or dot.origin == keys.own_origin or not (may_yield(keys) and keys.includes(dot.origin, dot.timestamp)):
        return 0
    cdef int failed = put_u8(&keys.delta, PART_ELEMENT) | put_u8(&keys.delta, kind)
    failed |= put_slice(&keys.delta, slice_of(<const char*>b"\0", 1))
    # No write, one dot, no floors.
    failed |= put_u8(&keys.delta, 0) | put_u8(&keys.delta, 1)
    return failed or put_dot(&keys.delta, dot) or put_u8(&keys.delta, 0)
