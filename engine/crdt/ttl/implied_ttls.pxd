"""Keeps replacements among the lifetime record's unseen writes of the TTL; see lifetimes.pxd.

They remove the TTL without writing one. A head forgets those that have lost, so a state would not show what a log does.
"""

from everwrite.crdt.change cimport Change
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Head, head_is_fold


cdef inline Dot live_set_dot(const Head* head) noexcept nogil:
    return head.dot if head.has_register and not (head.tombstone or head_is_fold(head)) else Dot(0, 0)


# After a merge into a head with a record. `theirs`: the head of a full state. `replacement`: from before the merge.
cdef void record_implied_ttls(Head* head, const Change* change, const Head* theirs, Dot replacement) noexcept nogil
