"""The lifetime record of a key: its codec, its join, and the TTL that follows from it.

A delete and a new lifetime overwrite the key's TTL without meaning to set one. The record tells these *resets* from
explicit writes of the TTL, and keeps what they had seen. So a state shows the same conflicts as the changes that led to
it. docs/internals/formats/state.md has the bytes and the rules. Functions that return an int return a `Status`.

Invariant: each field is a maximum or a union, so the join is associative, commutative and idempotent.
"""

from libc.stdint cimport int64_t

from everwrite.crdt.clock cimport Dot, Vector
from everwrite.crdt.state cimport Head, Lifetimes, TtlWrite, UnseenTtls
from everwrite.util.coding cimport Buffer, Reader, Slice

cdef enum:
    # Of each origin's ends, so many of the oldest and of the newest are kept. A replica needs the first that it lacks.
    KEPT_ENDS = 2
    INLINE_STATE_BYTES_MAX = 4096       # in a head, which every write of the key stores again
    ENDED_STATE_BYTES_MAX = 32 << 20

cdef enum EndCause:
    KEY_EXPIRY = 0
    KEY_EVICTION = 1
    # With these two a store answers another one's end, and starts no lifetime.
    OTHER_END = 2           # it removes its own updates
    STATE_ONLY = 3          # it removes nothing


cdef struct LifetimeEnd:
    # A change that has removed the content of an expired key.
    Dot dot
    Dot ttl                 # the write whose TTL had passed
    Dot previous            # the newest end that its writer had seen, unless that was stable
    int cause               # an `EndCause`
    # The parts of the key's full state before it; of a huge key only elements with unstable writes, and no head.
    # Empty if all of it was stable.
    Slice state
    bint is_apart           # `state` is empty, because a head has no room for it; see keys/ttl/ended_states.pxd


cdef void lifetimes_init(Lifetimes* record) noexcept nogil
cdef void lifetimes_free(Lifetimes* record) noexcept nogil
cdef int lifetimes_decode(Lifetimes* record, Slice stored) noexcept nogil
cdef int lifetimes_encode(const Lifetimes* record, Buffer* into) noexcept nogil     # as a slice
cdef bint lifetimes_are_valid(Slice stored) noexcept nogil
cdef Slice ends_of_record(Slice stored) noexcept nogil                              # of a valid one
cdef bint next_lifetime_end(Reader* ends, LifetimeEnd* end) noexcept nogil          # oldest first
cdef int put_lifetime_end(Buffer* ends, const LifetimeEnd* end) noexcept nogil
cdef Lifetimes* head_lifetimes(Head* head) noexcept nogil      # found or added; NULL when out of memory

cdef TtlWrite newest_ttl_write(const Head* head) noexcept nogil    # explicit; timestamp 0: there is none
# Add an explicit write of the TTL to a record.
cdef void add_ttl_write(Lifetimes* record, TtlWrite write) noexcept nogil
cdef void start_lifetimes(Lifetimes* record, TtlWrite newest) noexcept nogil    # as of a head without a record
cdef void raise_ttl_write(TtlWrite* mine, TtlWrite theirs) noexcept nogil
cdef int join_lifetimes(Head* mine, const Lifetimes* theirs) noexcept nogil
# Drop the stable ends, and a record that can no longer decide anything. Returns whether the head changed.
cdef bint collect_lifetimes(Head* head, const Vector* horizon) noexcept nogil

# The newest explicit write of the TTL, a SET or a replacement included.
cdef TtlWrite explicit_ttl(const Head* head) noexcept nogil
cdef bint is_unseen_ttl(const Head* head, Dot write) noexcept nogil      # by every reset that has a record
cdef bint is_newest_write_a_delete(const Head* head) noexcept nogil    # with a record, and no restart has followed it
# The newest explicit write if such a delete has not seen it, and has no TTL of its own; else timestamp 0.
cdef TtlWrite ttl_missed_by_delete(const Head* head) noexcept nogil
cdef bint shows_missed_ttl(const Head* head) noexcept nogil        # that write gives the key its TTL
# A SET or a replacement removes the TTL, unless it sets one.
cdef void add_implied_ttl(const Head* head, UnseenTtls* unseen, Dot value) noexcept nogil
cdef Dot newest_reset(const Head* head) noexcept nogil
cdef bint is_repaired(const Head* head) noexcept nogil             # the TTL is that of a repair, or conditional on it
cdef bint rests_on_repair(const Head* head) noexcept nogil         # and would be another one without it
cdef bint rests_on_open_repair(const Head* head, const Vector* horizon) noexcept nogil      # which may be taken back
# Of the writes of the TTL since the newest reset, the one that decides if repairs are left out.
cdef TtlWrite unrepaired_ttl(const Head* head) noexcept nogil
# The TTL of the key if no update has survived its resets, and the write that gives it.
cdef TtlWrite ttl_after_resets(const Head* head) noexcept nogil
# The TTL of updates that have survived them.
cdef TtlWrite ttl_of_survivors(const Head* head, const Vector* horizon) noexcept nogil
# For a result of these two, of a head with a record: whether its write has set it. Otherwise the condition has failed.
cdef bint ttl_holds(const Head* head, TtlWrite result) noexcept nogil


cdef inline TtlWrite no_ttl_write() noexcept nogil:
    return TtlWrite(Dot(0, 0), 0, 0)


cdef inline bint has_passed(TtlWrite write, int64_t now_ms) noexcept nogil:
    return 0 < write.deadline <= now_ms
