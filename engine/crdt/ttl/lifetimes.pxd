"""The rule of expiry: when each write of a key ends, and which ones are hidden.

A write belongs to one *lifetime*, which is named by the dot of its first write. A *run* assigns a range of writes to
a lifetime, and a lifetime lasts until the longest of its TTLs. The key lasts as long as its longest lifetime. Writes of
a shorter one are hidden once the key has an update that is as new as their deadline.
docs/internals/formats/state.md has the rule.

Three derived entries follow the record's own: a TTL that release 0.6 has written as a register, the run of the string's
register, and the run of the writes that no other covers. One that does not apply has the role of a tick.

Invariant: all deadlines, and what is hidden, are functions of the joined head. Nothing here reads a clock.
"""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint64_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport ROLE_EVICTION, Head, Row, TtlEntry


cdef inline uint64_t timestamp_at(int64_t deadline_ms) noexcept nogil:
    """The first timestamp at which a deadline has passed."""
    return UINT64_MAX if deadline_ms > INT64_MAX >> 16 else <uint64_t>deadline_ms << 16


cdef inline bint is_same_store(uint64_t origin, uint64_t other) noexcept nogil:
    return origin >> 16 == other >> 16


cdef inline bint is_same_life(Dot a, Dot b) noexcept nogil:
    """Without an origin, a name stands for all lifetimes up to its timestamp. Those of collected keys have no other."""
    if a.origin and b.origin:
        return a.origin == b.origin and a.timestamp == b.timestamp
    if a.timestamp == 0 or b.timestamp == 0:
        return False
    return a.origin == b.origin or (a.timestamp <= b.timestamp if a.origin else b.timestamp <= a.timestamp)


cdef inline bint is_ttl_of(const TtlEntry* entry, Dot life) noexcept nogil:
    return entry.role <= ROLE_EVICTION and is_same_life(entry.life, life)


cdef inline bint has_value(const Head* head) noexcept nogil:
    """Whether the register is live, shown or hidden."""
    return head.has_register and (head.hides_register or not head.tombstone)


cdef inline TtlEntry* register_run(const Head* head) noexcept nogil:
    return &head.record.entries[head.record.count + 1]


cdef inline TtlEntry* remaining_run(const Head* head) noexcept nogil:
    return &head.record.entries[head.record.count + 2]


cdef Dot newest_added(const Head* head) noexcept nogil               # of the elements and increments
cdef Dot lost_late_write(const Head* head) noexcept nogil            # the newest that ends with the TTL it missed, or 0
# The latest deadline in the runs of an origin's store, or of all other stores; 0: none. `otherwise` without such runs.
cdef int64_t deadline_of_writes(const Head* head, uint64_t origin, bint is_own, int64_t otherwise) noexcept nogil
cdef bint is_hidden_write(const Head* head, Dot write) noexcept nogil
cdef uint64_t next_boundary(const Head* head, uint64_t timestamp) noexcept nogil    # below which that cannot change
cdef bint is_hidden_total(const Head* head, const Row* row) noexcept nogil
cdef TtlEntry* run_of(const Head* head, Dot write) noexcept nogil    # the run or claim that covers it, or the remaining
# From which timestamp on a run's writes outlive a time; UINT64_MAX if none does.
cdef uint64_t cut_of_run(const Head* head, const TtlEntry* run, int64_t ms) noexcept nogil

# Drop the replaced entries, derive the rest, and hide the register and the increments that have ended.
# Decoding does this.
cdef void resolve_lifetime(Head* head) noexcept nogil
cdef void resolve_deadlines(Head* head) noexcept nogil               # its first step; also for a head without entries
cdef void hide_string(Head* head) noexcept nogil                     # its last step, by the runs' cuts
cdef void reveal_string(Head* head) noexcept nogil                   # undo that, for a join
# Of a settled key without hidden writes: drop what only concurrent updates need. Returns whether the head changed.
cdef bint collect_lifetime(Head* head) noexcept nogil
