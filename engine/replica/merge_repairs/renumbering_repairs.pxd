"""Conflicts between a renumbering of list or array items and concurrent updates.

A renumbering removes items and writes them again, so the join alone would undo a concurrent removal, and keep a
second copy after a concurrent write or renumbering. Every replica that has such an update when the renumbering arrives
repairs that at once. It needs only the change and its own state, and the repairs of several replicas agree.
The change may be a full state that includes the renumbering; renumbered_states.py plans that repair.

Thread safety: needs the lock.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace


cdef inline bint is_own(Keyspace keys, uint64_t origin) noexcept nogil:
    return origin >> 16 == keys.own_origin >> 16


cdef bint may_renumber(const Change* change) noexcept nogil     # cheap, and can be true in vain
# Before the change is merged into the loaded key. None if it conflicts with nothing.
cdef object renumbering_repair(Keyspace keys, const Change* change)
