"""The join of a key's TTL when some writes have conditions. docs/internals/formats/state.md has the rule.

A head keeps the newest unconditional write and the conditional ones after it, and shows what one Redis gives for them
in the order of their dots. Functions that change a head return OK or ERR_MEMORY.
"""

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Head, TtlWrite

cdef int join_ttl_write(Head* mine, TtlWrite write) noexcept nogil
cdef int join_ttl_writes(Head* mine, const Head* theirs) noexcept nogil     # before the contexts are joined
# Remove the writes that the register has cleared, and those of `defeated.origin` up to its timestamp.
cdef int prune_ttl_writes(Head* head, Dot defeated) noexcept nogil
# Whether a new local write can keep its condition: it would set the TTL, and leave room for concurrent ones.
cdef bint ttl_write_fits(const Head* head, TtlWrite write) noexcept nogil
cdef Dot ttl_setter(const Head* head) noexcept nogil    # the newest write whose condition holds
