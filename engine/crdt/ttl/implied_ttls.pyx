"""Recording the writes that imply no TTL; see implied_ttls.pxd."""

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, PART_EDIT, PART_REGISTER, PART_REPLACEMENT, REGISTER_TOMBSTONE, Change, Part, part_next,
)
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.state cimport Head, UnseenTtls, head_context
from everwrite.crdt.ttl.lifetimes cimport add_implied_ttl
from everwrite.util.coding cimport Reader, reader_of


cdef void _forget_deleted_set(Head* head, Dot deleted) noexcept nogil:
    """The delete of a plain string has no record, so its state does not show the SET at all."""
    cdef UnseenTtls* unseen = &head.lifetimes.unseen
    cdef int i, kept = 0
    for i in range(unseen.count):
        if unseen.writes[i].deadline or dot_compare(unseen.writes[i].dot, deleted) != 0:
            unseen.writes[kept] = unseen.writes[i]
            kept += 1
    unseen.count = kept


cdef void record_implied_ttls(
    Head* head, const Change* change, const Head* theirs, Dot live_set, Dot replacement
) noexcept nogil:
    cdef UnseenTtls* unseen = &head.lifetimes.unseen
    cdef Reader parts = reader_of(change.parts)
    cdef Part part
    if head.deleted.timestamp:
        return      # they may have been defeated
    add_implied_ttl(head, unseen, live_set)
    add_implied_ttl(head, unseen, replacement)
    if change.flags & CHANGE_FULL_STATE:
        add_implied_ttl(head, unseen, live_set_dot(theirs))
        add_implied_ttl(head, unseen, theirs.replacement.dot)
        if theirs.tombstone and not theirs.has_lifetimes:
            if head_context(theirs, live_set.origin) >= live_set.timestamp:
                _forget_deleted_set(head, live_set)
        return
    while part_next(&parts, &part) == 1:
        if part.tag in (PART_EDIT, PART_REPLACEMENT) or (part.tag == PART_REGISTER and not part.flags):
            add_implied_ttl(head, unseen, change.dot)
        elif part.tag == PART_REGISTER and part.flags == REGISTER_TOMBSTONE:
            if dot_compare(part.over, head.replacement.dot) != 0:
                _forget_deleted_set(head, part.over)
