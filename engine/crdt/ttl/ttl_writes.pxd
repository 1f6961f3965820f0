"""The join of a key's TTL when some writes have conditions. docs/internals/formats/state.md has the rule.

A head keeps the newest unconditional write and the conditional ones after it, and shows what one Redis gives for them
in the order of their dots. Functions that change a head return OK or ERR_MEMORY.

A delete or a repair overwrites that list. So a lifetime record has `UnseenTtls`, an observed-remove set of the writes:
a write stays until a reset has seen it, or its own origin has overwritten it.
"""

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Head, TtlWrite, UnseenTtls

cdef int join_ttl_write(Head* mine, TtlWrite write) noexcept nogil
cdef int join_ttl_writes(Head* mine, const Head* theirs) noexcept nogil     # before the contexts are joined
# Remove the writes that the register has cleared, and those of `defeated.origin` up to its timestamp.
cdef int prune_ttl_writes(Head* head, Dot defeated) noexcept nogil
# Whether a new local write can keep its condition: it would set the TTL, and leave room for concurrent ones.
cdef bint ttl_write_fits(const Head* head, TtlWrite write) noexcept nogil
cdef Dot ttl_setter(const Head* head) noexcept nogil    # the newest write whose condition holds

cdef void add_unseen_ttl(UnseenTtls* unseen, TtlWrite write) noexcept nogil
cdef void add_unseen_ttls(UnseenTtls* unseen, const UnseenTtls* given, Dot last) noexcept nogil      # up to that dot
cdef void add_reset_context(UnseenTtls* unseen, Dot seen) noexcept nogil    # origin 0 stands for all origins
cdef bint in_reset_context(const UnseenTtls* unseen, Dot dot) noexcept nogil
cdef bint has_unseen_ttl(const UnseenTtls* unseen, Dot dot) noexcept nogil
cdef void drop_seen_ttls(UnseenTtls* unseen, Dot newest_seen) noexcept nogil
# The last write whose condition holds, of those that are not older than `since`; the first of them always applies.
cdef TtlWrite deciding_write(const UnseenTtls* unseen, Dot since) noexcept nogil
