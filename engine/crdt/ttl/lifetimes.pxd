"""The TTL of a key: the codec and join of its entries, and the rule that reads them.

An entry says that the key lives from `since` until `until`. Entries merge as the elements of a set do, and a write of
the TTL replaces those that it has seen. Entries whose intervals overlap form one *lifetime*, which lasts until the
longest of them. The key shows its last lifetime: writes before the *cut* are hidden, and return if an entry arrives
that closes the gap. A *creation* is an entry that lasts until a TTL replaces it, and a *run* is one that says which TTL
a write had seen. docs/internals/formats/state.md has the bytes and the rule.

Invariant: the deadline and the cut are functions of the joined head. Nothing here reads a clock.
Functions that return an int return a `Status`.
"""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint8_t, uint64_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Head, TtlEntry
from everwrite.util.coding cimport Buffer, Reader

cdef enum LifetimeAction:
    # The flags of a PART_LIFETIME.
    REPLACES_ENTRIES = 1    # the listed ones, and those of its own origin
    ADDS_ENTRY = 2          # alone: a run, which replaces only its origin's run
    BEGINS_VALUE = 4        # it is a SET, replacement or delete: older entries become stale
    KEEPS_TTL = 8           # it writes the register, but the key's entries still apply
    DROPS_HIDDEN = 16       # its other parts only remove hidden writes
    EMPTIES_KEY = 32        # alone: it replaces only runs, and marks the creations that it has seen as emptied
    LIFETIME_ACTIONS = 63

cdef enum:
    ENTRY_BYTES_MAX = 61    # of a TTL entry without its dot


cdef inline uint64_t timestamp_at(int64_t deadline_ms) noexcept nogil:
    """The first timestamp at which a deadline has passed."""
    return UINT64_MAX if deadline_ms > INT64_MAX >> 16 else <uint64_t>deadline_ms << 16


# An entry without its dot, which the caller has. Reading sets `r.failed` if it is malformed.
cdef void get_ttl_entry(Reader* r, TtlEntry* entry, Dot dot) noexcept nogil
cdef uint8_t* store_ttl_entry(uint8_t* at, const TtlEntry* entry) noexcept nogil     # returns its end
cdef int lifetime_decode(Head* head, Reader* r) noexcept nogil       # after the register
cdef int lifetime_encode(const Head* head, Buffer* into) noexcept nogil

cdef const TtlEntry* find_ttl_entry(const Head* head, uint64_t origin) noexcept nogil    # one of them, or NULL
cdef int add_ttl_entry(Head* head, const TtlEntry* entry) noexcept nogil
# That origin's, up to the timestamp.
cdef void remove_ttl_entries(Head* head, Dot upto, bint only_runs=*) noexcept nogil
# Follow an update of an origin that may have a creation: an element write, or the last one that an emptying has seen.
cdef void advance_creation(Head* head, Dot update, bint is_emptied) noexcept nogil
cdef int join_lifetime(Head* mine, const Head* theirs) noexcept nogil    # before the contexts are joined

cdef Dot newest_added(const Head* head) noexcept nogil               # of the elements and increments
cdef Dot lost_late_write(const Head* head) noexcept nogil            # the newest that ends with the TTL it missed, or 0
cdef bint has_creation_at(const Head* head, uint64_t timestamp) noexcept nogil
# Up to which timestamp an origin's writes end at `Lifetime.outlasted`.
cdef uint64_t outlasted_upto(const Head* head, uint64_t origin) noexcept nogil
cdef uint64_t birth_of_value(const Head* head) noexcept nogil        # entries with a lower basis are stale
# Derive the deadline and the cut, and hide the register and the increments before the cut. Decoding does this.
cdef void resolve_lifetime(Head* head) noexcept nogil
cdef void reveal_string(Head* head) noexcept nogil                   # undo that hiding, for a join
# Of a settled key without hidden writes: drop what only concurrent updates need. Returns whether the head changed.
cdef bint collect_lifetime(Head* head) noexcept nogil
