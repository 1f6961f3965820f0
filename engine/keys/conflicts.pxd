"""What joins have discarded, noted for whoever keeps a journal of it."""

from libc.stdint cimport int64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Head
from everwrite.keys.keyspace cimport Keyspace, Notes
from everwrite.util.coding cimport Slice

cdef enum Rule:
    RULE_LWW = 1           # of two concurrent writes of a register or a JSON path the newer one
    RULE_TYPE = 2          # of kinds written concurrently the one with the newest write shows
    RULE_EXPIRY = 3        # a deadline was reached somewhere, while others had moved it or not heard of it
    RULE_REPLACE = 4       # of two concurrent replacements of a whole key the newer one
    RULE_DELETE = 5        # a delete has won over concurrent updates
    RULE_OVERRIDE = 6      # the override of a lost write may undo concurrent updates

cdef enum:
    # Of notes that nobody has taken yet. Beyond, conflicts are only counted.
    NOTES_BYTES_MAX = 64 << 20
    # Of what a key holds of a kind that is hidden: no more is noted.
    CONTENT_BYTES_MAX = 1 << 20


cdef struct Written:
    # A register as it stood before a join, or one that came.
    Dot dot
    bint deleted
    Slice value


cdef inline Written written_in(const Head* head) noexcept nogil:
    cdef Written found
    found.dot = head.dot
    found.deleted = head.tombstone or not head.has_register
    found.value = head.value
    return found


# `entry`: of the key, with its space byte; only users' keys are noted.
# Which of two registers a join has discarded: the one whose dot isn't in `head` now.
cdef int note_register(
    Notes* notes, Slice entry, int64_t now_ms, const Head* head, const Written* one, const Written* other
) noexcept nogil
# The kinds of the loaded key that don't show any more since another one was written concurrently. `known`: they were
# noted before, so that only what the change has added to them is new.
cdef int note_kinds(Notes* notes, Keyspace keys, int64_t now_ms, const Change* change, bint known) noexcept nogil
# `content`: what a losing replacement or defeated origin, whose newest write is `loser`, wrote to the loaded key.
cdef int note_discarded(Keyspace keys, int rule, int kind, Dot loser, Slice content) noexcept nogil
cdef int note_defeated_register(Keyspace keys, const Head* head, Dot delete) noexcept nogil
# A write of a JSON path or a field of the loaded key has lost. Its value is its content; empty if that is too large.
cdef int note_part(Keyspace keys, int rule, int kind, const Written* winner, const Written* loser) noexcept nogil
# All that the loaded key holds is lost: to an override or a removal that is joined next, or to a missed TTL.
cdef int note_whole(Keyspace keys, int rule, Dot winner, Dot loser) noexcept nogil
# Give the notes from offset `start` on their losers' expiry times. `held_ms` is the key's from before the change.
cdef void note_expiry_times(Keyspace keys, size_t start, const Change* change, int64_t held_ms) noexcept nogil
# Whether a bounded counter would show, but for increments that were made without knowing of it.
cdef bint increments_hide_bound(const Head* head) noexcept nogil
cdef int kinds_alive(const Head* head) noexcept nogil     # how many kinds have something alive
