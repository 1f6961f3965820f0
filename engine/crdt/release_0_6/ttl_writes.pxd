"""The join of a key's TTL when some writes have conditions. docs/internals/formats/state.md has the rule.

A head keeps the newest unconditional write and the conditional ones after it, and shows what one Redis gives for them
in the order of their dots. Functions that change a head return OK or ERR_MEMORY.

Release 0.7 writes no such conditions, and only has to merge those of 0.6 as that does.
"""

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Head, TtlWrite

cdef int join_ttl_write(Head* mine, TtlWrite write) noexcept nogil
cdef int join_ttl_writes(Head* mine, const Head* theirs) noexcept nogil     # before the contexts are joined
# Remove the writes that the register has cleared, and those of `defeated.origin` up to its timestamp.
cdef int prune_ttl_writes(Head* head, Dot defeated) noexcept nogil
