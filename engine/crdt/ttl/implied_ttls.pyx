"""Recording the writes that imply no TTL; see implied_ttls.pxd."""

from everwrite.crdt.change cimport CHANGE_FULL_STATE, PART_REPLACEMENT, Change, Part, part_next
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Head, UnseenTtls
from everwrite.crdt.ttl.lifetimes cimport add_implied_ttl
from everwrite.util.coding cimport Reader, reader_of


cdef void record_implied_ttls(Head* head, const Change* change, const Head* theirs, Dot replacement) noexcept nogil:
    cdef UnseenTtls* unseen = &head.lifetimes.unseen
    cdef Reader parts = reader_of(change.parts)
    cdef Part part
    if head.deleted.timestamp:
        return      # they may have been defeated
    add_implied_ttl(head, unseen, replacement)
    if change.flags & CHANGE_FULL_STATE:
        add_implied_ttl(head, unseen, theirs.replacement.dot)
        return
    while part_next(&parts, &part) == 1:
        if part.tag == PART_REPLACEMENT:
            add_implied_ttl(head, unseen, change.dot)
