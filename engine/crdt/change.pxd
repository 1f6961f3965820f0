"""A change: one update of one key, as it stands in the log and travels between stores.

docs/internals/formats/change.md shows the bytes. A *delta* carries the change alone, with the guard
that tells what it builds on; a *full state* carries the key whole, and builds on nothing.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.clock cimport Dot, Vector
from everwrite.crdt.state cimport MAX_KEY, SPACE_SYSTEM, SPACE_USER, Element, Head, Row
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, get_slice, get_u64, get_varint, load_u64, reader_left, reader_of, slice_of,
)
from everwrite.util.status cimport Status

cdef enum ChangeFlag:
    CHANGE_FULL_STATE = 1
    CHANGE_PART = 2            # with it: a part of a full state, see parts.pyx
    KNOWN_CHANGE_FLAGS = 3
    CHANGE_STAMPED = 4         # a delta with a stamp; `change_parse` moves it and the next flags to `stamp`
    STAMP_YIELDS = 8           # see keys/delete_wins.pxd
    STAMP_ORDERED = 16         # with it: an ordered command's own write
    STAMP_SUPERSEDES = 32      # the origin's earlier updates of the key are defeated
    STAMP_FLAGS = 60

cdef enum PartTag:
    PART_REGISTER = 1
    PART_COUNTER = 2
    PART_FLOORS = 3
    PART_EXPIRY = 4
    PART_ELEMENT = 5
    PART_CLEAR = 6
    PART_HEAD = 7
    PART_ELEMENT_STATE = 8
    PART_DEADLINE_OVER = 9     # the deadline named by `over` was reached, and what it was for was removed
    PART_SEEN = 10             # updates, of whatever keys, that its writer had seen
    PART_DECIMAL_COUNTER = 11  # a counter with a fraction; `part_next` reports it as PART_COUNTER
    PART_EDIT = 12             # writes the register: the value of the write `over`, with patches; only as first part
    PART_REPLACEMENT = 13      # the origin's updates of the key since `after` have replaced it
    PART_OLD_LIFETIMES = 14    # of release 0.6; it is skipped
    PART_LIFETIME = 15         # changes the TTL entries, and voids the parts 4 and 9; see ttl/lifetimes.pxd
    PART_GUARD = 16            # one dot, which a receiver has to hold first; or none, before removals of hidden writes
    PART_BOUNDED_EXPIRY = 20   # `part_next` reports it as PART_EXPIRY, with a WriteCondition as its flags

cdef enum RegisterFlag:
    REGISTER_TOMBSTONE = 1
    REGISTER_EXPIRED = 2       # the write named by `over` ended at its deadline: a tombstone with that very dot
    REGISTER_FOLD = 4          # alone: a fold of bit writes; its rank follows the value, and is the part's `after`
    REGISTER_RANKED_END = 7    # REGISTER_EXPIRED of a yielding write, with its rank in the same place

cdef enum ElementFlag:
    ELEMENT_WRITE = 1          # adds a dot (the change's own) with a value
    ELEMENT_TOTAL = 2          # the origin's running total of a map field
    ELEMENT_FRACTION = 4       # with it: the total has a fraction


cdef struct Change:
    uint8_t flags
    uint8_t stamp
    Dot dot                    # names this update
    uint64_t previous          # the origin's update of this key before this one; 0: none
    Slice key                  # space byte + key
    uint64_t basis             # 0: nothing defeats it; see keys/delete_wins.pxd
    Dot deleted                # the newest winning delete that its writer had seen, or its own dot if it is one
    Slice parts
    Slice body                 # all of it


cdef struct Part:
    int tag
    uint8_t flags
    # Register, edit: the write that this one replaces; replacement: the newest that its writer had seen; deadline over:
    # which one; expiry with TTL_EVICTED: the TTL that it cuts short.
    Dot over
    uint64_t after             # of a lifetime: how long before the change its writer has no entries
    Slice value                # of an edit: its patches; of a lifetime: its entries
    int64_t total
    uint64_t fraction          # of the total, as in a Row
    int64_t deadline
    int kind                   # element and element state: a Kind; clear: a mask of them
    Slice name
    const uint8_t* dots        # removed dots or clear vector: 16 bytes each
    size_t dot_count
    const uint8_t* floors      # origin, timestamp, total: 24 bytes each; timestamp 0: the next one's fraction
    size_t floor_count


cdef struct Patch:
    # Bytes that overwrite a string, or extend it. A gap before them is filled with zeros.
    uint64_t offset
    Slice bytes


cdef inline bint part_builds_on(const Part* part) noexcept nogil:
    """Whether the part's dots are updates that a receiver has to hold before."""
    return part.tag in (PART_ELEMENT, PART_CLEAR, PART_LIFETIME, PART_GUARD)


cdef extern from *:
    # As a return type, it makes the compiler specialize a function for each caller.
    ctypedef int inlined_int "__attribute__((always_inline)) int"

cdef enum:
    CHANGE_HEAD = 25           # flags, dot, previous


# Inline, because a change is parsed several times on its way, and most callers need few fields.
cdef inline inlined_int change_parse(Slice body, Change* change) noexcept nogil:
    """The header only: OK or ERR_DECODE."""
    cdef Reader r = reader_of(body)
    change.body = body
    change.flags = change.dot.origin = change.dot.timestamp = change.previous = 0
    r.failed = body.size <= CHANGE_HEAD
    if not r.failed:
        change.flags, change.dot = r.at[0], Dot(load_u64(r.at + 1), load_u64(r.at + 9))
        change.previous, r.at = load_u64(r.at + 17), r.at + CHANGE_HEAD
    change.key = get_slice(&r)
    change.stamp = change.basis = change.deleted.origin = change.deleted.timestamp = 0
    if change.flags & ChangeFlag.CHANGE_STAMPED and not change.flags & ~ChangeFlag.STAMP_FLAGS:
        change.stamp, change.flags = change.flags, 0
        change.basis = get_u64(&r)
        change.deleted.timestamp = get_varint(&r)
        change.deleted.origin = get_u64(&r) if change.deleted.timestamp else 0
        r.failed |= change.basis == 0 and change.stamp != ChangeFlag.CHANGE_STAMPED | ChangeFlag.STAMP_SUPERSEDES
        r.failed |= not change.deleted.timestamp <= change.basis <= change.dot.timestamp
    if r.failed or change.flags & ~ChangeFlag.KNOWN_CHANGE_FLAGS or change.flags == ChangeFlag.CHANGE_PART:
        return Status.ERR_DECODE
    if change.key.size < 1 or change.key.size > <size_t>MAX_KEY + 1:
        return Status.ERR_DECODE
    if change.key.data[0] != SPACE_USER and change.key.data[0] != SPACE_SYSTEM:
        return Status.ERR_DECODE
    change.parts = slice_of(r.at, reader_left(&r))
    return Status.OK


cdef inline bint is_part(const Change* change) noexcept nogil:
    return (change.flags & ChangeFlag.CHANGE_PART) != 0


cdef inline bint is_state(const Change* change) noexcept nogil:
    """Whether it is a full state that no dot names."""
    return change.flags == ChangeFlag.CHANGE_FULL_STATE and change.dot.timestamp == 0


cdef inline bint is_edit(const Change* change) noexcept nogil:
    return change.parts.size > 2 * sizeof(uint64_t) and change.parts.data[0] == PartTag.PART_EDIT


cdef inline bint is_eviction(const Change* change) noexcept nogil:
    """An eviction begins with an empty PART_SEEN, which no other change has, and which every release ignores."""
    return change.parts.size > 2 and change.parts.data[0] == PartTag.PART_SEEN and change.parts.data[1] == 0


cdef inline Dot edit_base(const Change* change) noexcept nogil:
    """The register write that an edit patches."""
    return Dot(load_u64(change.parts.data + 1), load_u64(change.parts.data + 9))


cdef inline bint patch_next(Reader* r, Patch* patch) noexcept nogil:
    """False at the end, or with `r.failed`."""
    if reader_left(r) == 0:
        return False
    patch.offset = get_varint(r)
    patch.bytes = get_slice(r)
    return not r.failed


cdef int change_check(const Change* change) noexcept nogil           # every part well-formed: OK or ERR_DECODE
# Of a change (or, with `state`, a full state without a dot) from outside: well-formed to the last byte?
# *newest rises to its newest timestamp.
cdef int change_validate(Slice body, bint state, uint64_t* newest) noexcept nogil
cdef bint full_state_covers(const Change* change, Dot dot) noexcept nogil   # of a full state that is valid
cdef int part_next(Reader* r, Part* part) noexcept nogil             # 1, 0 at the end, ERR_DECODE
cdef Dot dot_at(const uint8_t* dots, size_t index) noexcept nogil
cdef void floor_at(const uint8_t* floors, size_t index, Row* row) noexcept nogil

cdef int put_change(Buffer* into, uint8_t flags, Dot dot, uint64_t previous, Slice key) noexcept nogil
cdef int put_stamp(Buffer* header, uint64_t basis, Dot deleted) noexcept nogil   # a buffer with only a delta's header
cdef int put_register(Buffer* into, uint8_t flags, Dot over, Slice value) noexcept nogil
cdef int put_register_end(Buffer* into, const Head* head) noexcept nogil     # a tombstone with the register's own dot
cdef int put_edit(Buffer* into, Dot over, const Patch* patches, size_t count) noexcept nogil
cdef int put_replacement(Buffer* into, Dot over, uint64_t after) noexcept nogil
cdef int put_counter(Buffer* into, int64_t total, uint64_t fraction) noexcept nogil
cdef int put_expiry(Buffer* into, int64_t deadline) noexcept nogil
cdef int put_bounded_expiry(Buffer* into, int64_t deadline, int bound) noexcept nogil
cdef int put_seen(Buffer* into, const Dot* dots, size_t count) noexcept nogil
cdef int put_deadline_over(Buffer* into, Dot over) noexcept nogil
cdef int put_floors(Buffer* into, const Row* rows, size_t size) noexcept nogil   # of the live rows; nothing when none
# The record that precedes a floor with a fraction; nothing for 0.
cdef int put_floor_fraction(Buffer* into, uint64_t origin, uint64_t fraction) noexcept nogil
# `spares`: the floor of the only row leaves its origin's earlier totals.
cdef int put_floor_list(Buffer* into, const Row* rows, size_t size, bint spares=*) noexcept nogil
# The part that resets one live total, of the string or of an element, and spares the earlier ones.
cdef int put_total_reset(Buffer* into, int kind, Slice name, Row row) noexcept nogil
# The part that resets the live increments of an element.
cdef int put_element_reset(Buffer* into, int kind, Slice name, const Element* element) noexcept nogil
cdef int put_clear(Buffer* into, int mask, const Head* head, const Vector* background) noexcept nogil
