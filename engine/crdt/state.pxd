"""The state of a key: its head, its elements, and how both are stored.

docs/internals/formats/state.md shows the bytes. A head holds everything of a key except the
elements of its collections, which are entries of their own unless they are packed into it.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from everwrite.crdt.clock cimport Dot, Vector, dot_compare
from everwrite.util.coding cimport Buffer, Slice, put_bytes, put_u8, slice_of, store_u32_big
from everwrite.util.fixed_point cimport fixed_t

cdef extern from *:
    # Marks the `fraction` of a row that includes a float increment.
    const uint64_t DECIMAL_ROW "((uint64_t)1 << 63)"
    # Marks the basis of a yielding row, and the stored timestamps of yielding writes; see keys/delete_wins.pxd.
    const uint64_t YIELD_MARK "((uint64_t)1 << 63)"
    # Sums of many 64-bit contributions, before they are brought back to 64 bits.
    ctypedef long long wide_t "__int128"

# The first byte of an entry's key tells what the entry is.
cdef enum Space:
    SPACE_SYSTEM = 1      # + name: head of a system register
    SPACE_USER = 2        # + key: head of a user's key
    SPACE_ELEMENT = 3     # + u32 big-endian length of the key + key + kind + element
    SPACE_EXPIRY = 4      # + u64 big-endian deadline + key: local index, no value
    SPACE_ORDER = 5       # + u32 big-endian length of the key + key + score + member: local index, no value
    SPACE_RANK = 6        # + u32 big-endian length of the key + key + kind + level + place: local index; see ranks.pxd
    SPACE_FIELD_EXPIRY = 7  # + u32 big-endian length of the key + key + u64 big-endian deadline + field: local index
    SPACE_FREEING = 8     # + kind + key: a cleared collection with entries left, local; see keys/freeing.pxd

# What a key can hold. Every kind but the string consists of elements: one join serves them all.
# types/table.pyx has a row for each.
cdef enum Kind:
    KIND_NONE = 0
    KIND_STRING = 1           # register and counter together: value = integer base + increments
    KIND_SET = 2
    KIND_MAP = 3              # what Redis calls a hash
    KIND_MULTI = 4            # multi-value register
    KIND_FLAG = 5
    KIND_MAX = 6
    KIND_MIN = 7
    KIND_HYPERLOGLOG = 8
    KIND_BOUNDED = 9          # bounded counter
    KIND_SORTED_SET = 10
    KIND_SEQUENCE = 11
    KIND_STREAM = 12
    KIND_FIELD_TTL = 13       # no type: TTLs of a map's fields; see field_expiry.pxd
    KIND_JSON = 14
    KIND_BITS = 15            # no type: bit writes of the string; see types/strings/bit_writes.pxd
    KIND_BLOOM = 16
    KIND_ENDED = 17           # no type: left by release 0.6, until a compaction
    KIND_HIDDEN = 18          # no type: the elements of ended lifetimes; see keys/ttl/hidden_elements.pxd
    KIND_LAST = 18

cdef enum KindMask:
    # Bit k of an int stands for kind k.
    KINDS_MAX = 30
    ELEMENT_KINDS = (2 << KIND_LAST) - 4 - (1 << KIND_ENDED)    # those whose elements are joined
    SHOWN_KINDS = ELEMENT_KINDS - (1 << KIND_HIDDEN)

cdef enum:
    # The first byte of a name in KIND_HIDDEN, unless it is the kind of an element whose name follows.
    ARCHIVED_RUN = 0xFE     # + a place, a tag with its role, and its other fields
    HIDDEN_WRITE = 0xFF     # + a place, a tag with its element's kind, and that one's name
    TAG_AT = 17
    EMPTY_TAG = 0x80        # in the tag of an archived run or a pointer
    ARCHIVED_NAME = TAG_AT + 33

# When a score or expiry time replaces that of older, concurrent writes. An optional ninth byte of an element's value.
cdef enum WriteCondition:
    IF_GREATER = 1
    IF_LESS = 2
    IF_FIRST = 3
    # Of a key's TTL only; see release_0_6/ttl_writes.pxd.
    IF_SET = 4                # alone, or added to IF_LESS
    TTL_EVICTED = 8           # alone

cdef enum Limit:
    ELEMENT_KIND_COUNT = KIND_LAST - 1
    BITS_WORD = 8             # bytes of a string that one element of KIND_BITS covers
    BITS_NAME = 4
    CREATION_NAME = 16        # of a bounded counter's elements: see bounded_counters.pxd
    USED_NAME = 24
    GIVEN_NAME = 32
    PACK_HEADER = 17          # bytes before the records of a pack
    RANK_LEVELS_MAX = 16
    TTL_WRITES_MAX = 32
    LEVELS_CLEARED = 255      # in place of a collection's levels: it is being freed
    REGISTERS_BYTES = 48      # an element of a HyperLogLog: 64 registers of six bits
    SHOWN_BYTES = 40          # the text of a counter
    MAX_KEY = 65536
    MAX_VALUE = 67108864
    MAX_STATE = 1073741824    # of a key, for another store: both have it in memory


cdef inline bint is_element_kind(int kind) noexcept nogil:
    return Kind.KIND_STRING < kind <= Kind.KIND_LAST


cdef struct Row:
    # What one origin has done to a key. `context` is its entry of the key's causal context, 0 when there is none;
    # the counter pair is its running total as of `counter`; the floor is what resets have observed.
    # `seen`: up to which of the origin's updates, of whatever keys, the key's writers had seen; no part of the context.
    # More rows of the origin may follow, newest first and without a context: the totals of its earlier lifetimes.
    # Invariant: each ends below the floor of the row before it, and the last floor has reset all older totals.
    uint64_t origin
    uint64_t context
    uint64_t seen
    uint64_t counter
    int64_t total
    uint64_t floor
    int64_t floor_total
    # What the totals have beyond their integers, in the units of fixed_point.pxd; the first with DECIMAL_ROW, or 0.
    uint64_t fraction
    uint64_t floor_fraction
    uint64_t basis          # of the origin's newest update; 0: that was not stamped. See keys/delete_wins.pxd.
    bint is_hidden          # its increments have ended with their lifetime, or with the field (derived)


cdef inline void reset_row(Row* row) noexcept nogil:
    """Raise a row's floor to its counter."""
    if row.counter > row.floor:
        row.floor, row.floor_total, row.floor_fraction = row.counter, row.total, row.fraction & ~DECIMAL_ROW


cdef inline int64_t row_fraction(const Row* row) noexcept nogil:
    """What a live row contributes beyond the difference of its integer totals; may be negative."""
    return <int64_t>(row.fraction & ~DECIMAL_ROW) - <int64_t>row.floor_fraction


cdef struct Sum:
    # A number modulo 2^128; see digest.pxd.
    uint64_t low
    uint64_t high


cdef struct Tally:
    # What the live elements of a `tallied` kind add up to. Its type gives the fields their meaning.
    uint64_t items
    uint64_t size
    uint64_t marks          # a union of bits; those of removed elements may stay until the collection is empty


cdef struct Collection:
    # What a head says of its elements of one kind.
    Dot newest              # newest dot ever added; 0, 0 when only floors came
    uint64_t count          # live elements (derived, local)
    Tally tally             # (derived, local)
    int kind
    int levels              # of the index of ranks, 0: there is none (derived, local)


cdef struct Replacement:
    # The updates of a key that one command made to replace it whole: those of `dot.origin` in (after, dot.timestamp].
    Dot dot                 # timestamp 0: there is none
    uint64_t after


cdef struct Pack:
    # All elements of one collection, which then has no entries (local); see packs.pxd.
    int kind                # 0: no collection is packed
    uint32_t searched       # the offset of a record from which the next search may start, or 0
    Slice bytes             # borrowed; empty without elements


cdef struct TtlWrite:
    Dot dot
    int64_t deadline
    int condition           # a WriteCondition, or 0


cdef enum EntryRole:
    ROLE_TTL = 0
    ROLE_EVICTION = 1       # a TTL that also ends late writes
    ROLE_SUMMARY = 2        # stands in for the dropped TTLs of one creator's lifetimes from `since` to `life`
    ROLE_TICK = 3           # only tells that its time has come
    # The runs, which assign the writes from `since` on to `life`:
    ROLE_RUN = 4            # its store's, up to its dot
    ROLE_OPEN_RUN = 5       # all of a store that knew no other
    ROLE_SEALED_RUN = 6     # its store's, up to `upto`; see keys/ttl/sealed_runs.pxd
    ROLE_CLAIM = 7          # those without a run of their own store, up to `upto`


cdef struct TtlEntry:
    # An entry of a lifetime record; see ttl/lifetimes.pxd. Times are Unix ms, and the unsigned fields are timestamps.
    Dot dot
    Dot life                # the name of a lifetime
    int64_t until           # INT64_MAX: PERSIST. Of a run: the deadline that its writer saw; 0 if one may yet follow
    uint64_t since          # of a TTL: the earlier writes had ended at its writer
    uint64_t upto           # of a ROLE_RUN without `until`: its newest write that is no increment
    uint64_t slot           # its number in its change; see also keys/ttl/sealed_runs.pxd
    int role
    int64_t deadline        # of a run's last write (derived)
    uint64_t cut            # a run's writes before this are hidden (derived)
    bint has_content        # a run may have writes (derived)
    bint is_replaced        # within a merge or an edit


cdef struct LifetimeRecord:
    # Invariant: the entries are sorted by origin, timestamp and slot.
    TtlEntry* entries
    size_t count
    size_t capacity


cdef struct Lifetime:
    # What a record comes to. Times are Unix ms; 0: none.
    int64_t ends            # the deadline of the longest lifetime; INT64_MAX: never
    int64_t deadline        # the same, of a key that shows something and has a TTL
    Dot dot                 # of the entry that gives it
    uint64_t late           # the writes of that lifetime from this timestamp on are late
    int64_t hidden_upto     # the writes that end by then are hidden
    int64_t first_ended     # the earliest deadline up to that
    int64_t next_end        # the earliest later one before `ends`
    uint64_t cuts           # a hash, which changes with what is hidden
    bint has_content
    bint has_ended_run
    bint is_evicted


cdef struct Head:
    # Invariants: rows are sorted by origin, collections by kind; the register's and expiry's dots lie inside
    # the context; a kind with an element entry has a collection.
    bint has_register
    bint tombstone
    Dot dot                 # the register's
    uint64_t rank           # of a fold of bit writes or a yielding write: the timestamp with which it competes; else 0
    bint yields             # the register's write does; its tombstone keeps the rank
    uint64_t overwritten    # the timestamp of the newest SET or delete that does not yield; a fold forgets it
    Slice value             # borrowed from the bytes it was decoded from
    bint hides_register     # its lifetime has ended: it shows as a tombstone, and this is its value (derived)
    Slice hidden_value
    bint has_record
    LifetimeRecord record
    Lifetime lifetime       # (derived from the record)
    # The TTL as a register, which is how releases up to 0.6 write it.
    bint has_expiry
    bint has_missed_ttl     # see release_0_6/missed_ttls.pxd
    Dot expiry_dot
    int64_t deadline        # Unix ms; 0: no deadline
    # The writes from which these two are derived, oldest first; none if the newest is unconditional.
    TtlWrite* ttls          # room for TTL_WRITES_MAX, or NULL
    int ttl_count
    Replacement replacement  # the newest; no element has a write of another one
    Dot deleted             # the newest winning delete; timestamp 0: there is none
    bint has_lost
    Dot lost                # newest register write that lost to a concurrent one (diagnostics, local)
    int64_t field_deadline  # the earliest of the field TTLs, Unix ms; 0: there are none (derived, local)
    Sum sum                 # of the live elements' items (derived, local)
    Row* rows
    size_t size
    size_t capacity
    int collection_count
    Collection* collections  # room for one of each kind, or NULL when there is none
    Pack pack


cdef struct ElementDot:
    Dot dot
    Slice value
    bint yields


cdef struct Element:
    # dots: the writes of this element that nothing has removed: first those that yield, and else sorted by dot.
    # rows: counter contributions of a map field (their `context` is unused), sorted by origin.
    ElementDot* dots
    size_t size
    size_t capacity
    Row* rows
    size_t row_count
    size_t row_capacity


cdef struct ContextWalk:
    # Where a walk along a key's context stands, which is that of its rows and of what lies behind the horizon.
    const Head* head
    const Vector* background
    size_t row
    size_t behind


cdef void head_init(Head* head) noexcept nogil
cdef void head_free(Head* head) noexcept nogil
cdef void head_clear(Head* head) noexcept nogil                  # keeps the arrays
cdef int head_decode(Head* head, Slice stored) noexcept nogil    # OK, ERR_DECODE, ERR_MEMORY
cdef int head_encode(const Head* head, Buffer* into) noexcept nogil
cdef dict head_context_dict(const Head* head)                    # origin to timestamp
cdef Row* head_row(Head* head, uint64_t origin) noexcept nogil   # found or inserted; NULL when out of memory
cdef ContextWalk context_walk(const Head* head, const Vector* background) noexcept nogil
cdef bint context_next(ContextWalk* walk, Dot* dot) noexcept nogil   # by ascending origin; False: no more
cdef Row* rows_insert(Row** rows, size_t* size, size_t* capacity, uint64_t origin) noexcept nogil
cdef Row* rows_insert_at(Row** rows, size_t* size, size_t* capacity, size_t at, uint64_t origin) noexcept nogil

cdef bint rows_sum(const Row* rows, size_t size, wide_t* sum, Dot* newest) noexcept nogil   # any live row?
cdef int64_t saturate(wide_t value) noexcept nogil
cdef fixed_t row_amount(const Row* row) noexcept nogil   # the contribution of a live row
# The live contributions plus `base`, which counts as 0 unless `parse_fixed` accepts it.
cdef fixed_t decimal_sum(Slice base, const Row* rows, size_t size) noexcept nogil

# Found or inserted; NULL when out of memory.
cdef Collection* head_collection(Head* head, int kind) noexcept nogil
cdef int head_kind(const Head* head) noexcept nogil              # a Kind; expiry isn't looked at
cdef int head_reserve_ttls(Head* head) noexcept nogil            # OK, ERR_MEMORY


cdef inline bint head_evicted(const Head* head) noexcept nogil:
    """Whether the expiry time is that of an eviction."""
    if head.has_record:
        return head.lifetime.is_evicted
    return head.ttl_count != 0 and head.ttls[0].condition == TTL_EVICTED and head.deadline == head.ttls[0].deadline


cdef inline bint head_is_fold(const Head* head) noexcept nogil:
    return head.rank != 0 and not head.yields


cdef inline Dot head_write_dot(const Head* head) noexcept nogil:
    """When the register counts as written: a fold repeats an earlier write."""
    return Dot(0, head.rank) if head_is_fold(head) else head.dot


cdef inline bint head_is_cleared(const Head* head, int kind) noexcept nogil:
    """Whether a collection has been deleted, but its entries are not all freed yet."""
    cdef int i
    for i in range(head.collection_count):
        if head.collections[i].kind == kind:
            return head.collections[i].levels == Limit.LEVELS_CLEARED
    return False


cdef inline bint head_is_all_packed(const Head* head) noexcept nogil:
    """Whether the key has one collection, which is packed."""
    return head.collection_count == 1 and head.collections[0].kind == head.pack.kind


# Every command asks these, mostly from other extensions, where a call would cost more than the answer.

cdef inline bint row_live(const Row* row) noexcept nogil:
    return row.counter > row.floor and not row.is_hidden


cdef inline const Row* rows_find(const Row* rows, size_t size, uint64_t origin) noexcept nogil:
    cdef size_t i
    for i in range(size):
        if rows[i].origin >= origin:
            return &rows[i] if rows[i].origin == origin else NULL
    return NULL


cdef inline size_t total_count(const Row* row, const Row* end) noexcept nogil:
    """The number of rows of an origin, from `row` on."""
    cdef size_t count = 1
    while row + count < end and row[count].origin == row.origin:
        count += 1
    return count


cdef inline uint64_t head_context(const Head* head, uint64_t origin) noexcept nogil:
    cdef const Row* row = rows_find(head.rows, head.size, origin)
    return 0 if row == NULL else row.context


cdef inline const Collection* head_find(const Head* head, int kind) noexcept nogil:
    """NULL if the key never held an element of the kind."""
    cdef int i
    for i in range(head.collection_count):
        if head.collections[i].kind == kind:
            return &head.collections[i]
    return NULL


cdef inline uint64_t head_count(const Head* head, int kind) noexcept nogil:
    """The number of live elements."""
    cdef const Collection* held = head_find(head, kind)
    return 0 if held == NULL else held.count


cdef inline int head_live_kinds(const Head* head) noexcept nogil:
    """A mask, without the string and the hidden elements."""
    cdef int mask = 0
    cdef int i
    for i in range(head.collection_count):
        if head.collections[i].count:
            mask |= 1 << head.collections[i].kind
    return mask & ~(1 << Kind.KIND_HIDDEN)


cdef inline bint head_string_live(const Head* head) noexcept nogil:
    cdef size_t i
    if head.has_register and not head.tombstone:
        return True
    for i in range(head.size):
        if row_live(&head.rows[i]):
            return True
    return head_count(head, Kind.KIND_BITS) != 0


cdef inline bint head_hides_writes(const Head* head) noexcept nogil:
    cdef size_t i
    for i in range(head.size if head.lifetime.first_ended else 0):
        if head.rows[i].is_hidden:
            return True
    return (head.lifetime.first_ended != 0 and head.hides_register) or head_count(head, Kind.KIND_HIDDEN) != 0


cdef inline int64_t register_deadline(const Head* head) noexcept nogil:
    """The expiry time of a TTL that was written as a register; 0: none, or a newer SET has cleared it."""
    if head.has_register and dot_compare(head.expiry_dot, head_write_dot(head)) < 0 and not head.has_missed_ttl:
        return 0
    return head.deadline if head.has_expiry else 0


cdef inline int64_t head_deadline(const Head* head) noexcept nogil:
    """The effective expiry time; 0: none."""
    if head.has_record:
        return head.lifetime.deadline
    return register_deadline(head) if head.has_expiry else 0


cdef inline Dot head_ttl_dot(const Head* head) noexcept nogil:
    """The update that has set or removed the TTL; timestamp 0: there is none."""
    if head.has_record:
        return head.lifetime.dot
    return head.expiry_dot if head.has_expiry else Dot(0, 0)


cdef inline int64_t head_hidden_deadline(const Head* head) noexcept nogil:
    """When the first lifetime has ended of which writes or entries are left; 0 if there is none."""
    return head.lifetime.first_ended if head.lifetime.has_ended_run or head_hides_writes(head) else 0


cdef inline int64_t head_partial_deadline(const Head* head) noexcept nogil:
    """The expiry time of a part of the key, under which it is indexed too; 0: none. One that still shows goes first."""
    cdef int64_t hidden = head_hidden_deadline(head)
    hidden = hidden if hidden and not 0 < head.field_deadline < hidden else head.field_deadline
    return head.lifetime.next_end or hidden


cdef inline bint head_expired(const Head* head, int64_t now_ms) noexcept nogil:
    cdef int64_t deadline = head_deadline(head)
    return deadline != 0 and deadline <= now_ms


cdef inline uint64_t stored_timestamp(const ElementDot* write) noexcept nogil:
    return write.dot.timestamp | (YIELD_MARK if write.yields else 0)


cdef inline ElementDot stored_write(uint64_t origin, uint64_t timestamp, Slice value) noexcept nogil:
    return ElementDot(Dot(origin, timestamp & ~YIELD_MARK), value, timestamp >= YIELD_MARK)


cdef inline void element_clear(Element* element) noexcept nogil:
    element.size = 0
    element.row_count = 0


cdef inline bint element_has_increments(const Element* element) noexcept nogil:
    """Whether it has increments that no floor has reset."""
    cdef size_t i
    for i in range(element.row_count):
        if row_live(&element.rows[i]):
            return True
    return False


cdef inline bint element_live(const Element* element) noexcept nogil:
    return element.size != 0 or element_has_increments(element)


cdef void element_init(Element* element) noexcept nogil
cdef void element_free(Element* element) noexcept nogil
cdef int element_decode(Element* element, Slice stored) noexcept nogil
cdef int element_encode(const Element* element, Buffer* into) noexcept nogil
cdef int element_add_dot(Element* element, Dot dot, Slice value, bint yields=*) noexcept nogil
cdef bint encoded_element_live(Slice stored) noexcept nogil      # also if it cannot be decoded

# What a register or field shows: the text of its newest write, or base + increments as decimal text.
# Returns 1 and *shown (borrowed from `base` or written to `scratch`, SHOWN_BYTES), or 0 when there is nothing.
cdef int show(
    bint has_base, Dot base_dot, Slice base, const Row* rows, size_t size, char* scratch, Slice* shown
) noexcept nogil
# The same of an element that may have increments.
cdef int show_counted(const Element* element, char* scratch, Slice* value) noexcept nogil


cdef inline int show_element(const Element* element, char* scratch, Slice* value) noexcept nogil:
    if element.size == 0 or element_has_increments(element):
        return show_counted(element, scratch, value)
    value[0] = element.dots[element.size - 1].value
    return 1


cdef inline int collection_key(Buffer* into, int space, Slice key) noexcept nogil:
    """What the keys of all entries of one space that belong to a user's key begin with."""
    cdef uint8_t start[5]
    start[0] = <uint8_t>space
    store_u32_big(&start[1], <uint32_t>key.size)
    into.size = 0
    return put_bytes(into, start, 5) | put_bytes(into, key.data, key.size)


cdef inline int put_entry_key(Buffer* into, int space, Slice key) noexcept nogil:
    into.size = 0
    return put_u8(into, <uint8_t>space) | put_bytes(into, key.data, key.size)


cdef inline int element_key(Buffer* into, Slice key, int kind, Slice name) noexcept nogil:
    cdef int failed = collection_key(into, Space.SPACE_ELEMENT, key)
    return failed | put_u8(into, <uint8_t>kind) | put_bytes(into, name.data, name.size)


cdef int put_expiry_key(Buffer* into, int64_t deadline, Slice key) noexcept nogil

cdef enum PlainHead:
    # How the head of a key begins that was only ever written as a register, by one origin, or deleted after that.
    PLAIN_REGISTER = 1
    PLAIN_TOMBSTONE = 3
    PLAIN_BYTES = 17          # flags and dot; the value follows
    # That of a key which only one origin has ever counted up: flags, one row, which counts as of its context.
    PLAIN_COUNTER = 8
    PLAIN_COUNTER_BYTES = 35
    ANEW_COUNTER_BYTES = 51   # with a floor of 0, because an old total may have been collected


cdef inline bint head_is_plain(Slice stored) noexcept nogil:
    """Whether a stored head is nothing but a written register: shown as it is, never expired."""
    return stored.size >= PLAIN_BYTES and stored.data[0] == PLAIN_REGISTER


cdef inline Slice head_plain_value(Slice stored) noexcept nogil:
    return slice_of(stored.data + PLAIN_BYTES, stored.size - PLAIN_BYTES)
