"""The codec and the join of lifetime records; see entries.pxd."""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.stdlib cimport realloc
from libc.string cimport memmove

from everwrite.crdt.change cimport PART_LIFETIME, Part, dot_at
from everwrite.crdt.clock cimport Dot, dot_compare, put_dot
from everwrite.crdt.join cimport join_expiry
from everwrite.crdt.state cimport ROLE_OPEN_RUN, ROLE_RUN, ROLE_TICK, Head, LifetimeRecord, TtlEntry, head_context
from everwrite.util.coding cimport (
    Buffer, Reader, buffer_reserve, get_u8, get_u64, get_varint, reader_left, reader_of, store_u64, store_varint,
)
from everwrite.util.status cimport Status

cdef enum EntryFlag:
    ROLE_BITS = 7
    SAME_ORIGIN = 8
    HAS_SINCE = 16
    HAS_SLOT = 32
    # Its lifetime is its own dot, or:
    LIFE_OLDER = 64     # all up to its timestamp
    LIFE_NEAR = 128     # one of its own origin, or all up to an earlier timestamp
    LIFE_FAR = 192


# Times are stored as their distance from the entry's dot, modulo 2^64.


cdef inline uint64_t _coded_time(int64_t until, Dot dot) noexcept nogil:
    cdef int64_t ahead = until - <int64_t>(dot.timestamp >> 16)
    return 0 if until == 0 else 1 if until == INT64_MAX else (<uint64_t>ahead << 1 ^ <uint64_t>(ahead >> 63)) + 2


cdef inline int64_t _decoded_time(uint64_t code, Dot dot) noexcept nogil:
    if code < 2:
        return INT64_MAX if code else 0
    return <int64_t>((dot.timestamp >> 16) + ((code - 2) >> 1 ^ (0 - (code & 1))))


cdef void get_ttl_entry(Reader* reader, TtlEntry* entry, Dot previous) noexcept nogil:
    cdef Reader r = reader[0]   # a copy stays in registers
    cdef uint8_t flags = get_u8(&r)
    cdef Dot dot, life
    cdef uint64_t code
    dot.origin = previous.origin if flags & SAME_ORIGIN else get_u64(&r)
    dot.timestamp = previous.timestamp + get_varint(&r) if flags & SAME_ORIGIN else get_u64(&r)
    life = Dot(0, dot.timestamp) if flags & LIFE_OLDER else dot
    if flags & LIFE_FAR == LIFE_FAR:
        life.timestamp -= get_varint(&r)
        life.origin = get_u64(&r)
    elif flags & LIFE_NEAR:
        code = get_varint(&r)
        life = Dot(0 if code & 1 else dot.origin, dot.timestamp - (code >> 1))
    entry[0] = ttl_entry(flags & ROLE_BITS, dot, life)
    if flags & HAS_SLOT:
        entry.slot = get_varint(&r)
    if flags & HAS_SINCE:
        entry.since = dot.timestamp - get_varint(&r)
    if entry.role != ROLE_TICK and entry.role != ROLE_OPEN_RUN:
        entry.until = _decoded_time(get_varint(&r), dot)
        r.failed |= entry.until < (entry.role < ROLE_RUN)
        if entry.role >= ROLE_RUN and (code := get_varint(&r)):
            entry.upto = dot.timestamp - (code - 1)
    reader[0] = r


cdef uint8_t* store_ttl_entry(uint8_t* at, const TtlEntry* entry, Dot previous) noexcept nogil:
    cdef Dot dot = entry.dot, life = entry.life
    cdef uint64_t age = dot.timestamp - life.timestamp
    cdef uint8_t* flags = at
    flags[0] = entry.role
    if dot.origin == previous.origin and dot.timestamp >= previous.timestamp:
        flags[0] |= SAME_ORIGIN
        at += 1 + store_varint(at + 1, dot.timestamp - previous.timestamp)
    else:
        store_u64(at + 1, dot.origin)
        store_u64(at + 9, dot.timestamp)
        at += 17
    if (life.origin and life.origin != dot.origin) or age > <uint64_t>INT64_MAX:
        flags[0] |= LIFE_FAR
        at += store_varint(at, age)
        store_u64(at, life.origin)
        at += 8
    elif age:
        flags[0] |= LIFE_NEAR
        at += store_varint(at, age << 1 | (life.origin == 0))
    elif life.origin == 0:
        flags[0] |= LIFE_OLDER
    if entry.slot:
        flags[0] |= HAS_SLOT
        at += store_varint(at, entry.slot)
    if entry.since != (life.timestamp if entry.role >= ROLE_RUN else 0):
        flags[0] |= HAS_SINCE
        at += store_varint(at, dot.timestamp - entry.since)
    if entry.role != ROLE_TICK and entry.role != ROLE_OPEN_RUN:
        at += store_varint(at, _coded_time(entry.until, dot))
        if entry.role >= ROLE_RUN:
            at += store_varint(at, dot.timestamp - entry.upto + 1 if entry.upto else 0)
    return at


cdef int lifetime_decode(Head* head, Reader* r) noexcept nogil:
    cdef uint64_t _i, count = get_varint(r)
    cdef TtlEntry entry
    entry.dot = head.dot
    if not 0 < count <= reader_left(r):
        return Status.ERR_DECODE
    for _i in range(count):
        get_ttl_entry(r, &entry, entry.dot)
        if add_ttl_entry(&head.record, &entry) < 0:
            return Status.ERR_MEMORY
    return Status.ERR_DECODE if r.failed else Status.OK


cdef uint8_t* _store_entries(uint8_t* at, const LifetimeRecord* record, Dot previous) noexcept nogil:
    cdef size_t i
    for i in range(record.count):
        at, previous = store_ttl_entry(at, &record.entries[i], previous), record.entries[i].dot
    return at


cdef int lifetime_encode(const Head* head, Buffer* into) noexcept nogil:
    if buffer_reserve(into, (head.record.count + 1) * ENTRY_BYTES_MAX) < 0:
        return Status.ERR_MEMORY
    cdef uint8_t* at = into.data + into.size
    at += store_varint(at, head.record.count)
    into.size = _store_entries(at, &head.record, head.dot if head.has_register else Dot(0, 0)) - into.data
    return Status.OK


# ---- the set ----


cdef int reserve_ttl_entry(LifetimeRecord* record) noexcept nogil:
    cdef size_t capacity = 2 * record.count + 2 + DERIVED_ENTRIES
    if record.count + DERIVED_ENTRIES < record.capacity:
        return Status.OK
    cdef TtlEntry* grown = <TtlEntry*>realloc(record.entries, capacity * sizeof(TtlEntry))
    if grown == NULL:
        return Status.ERR_MEMORY
    record.entries, record.capacity = grown, capacity
    return Status.OK


cdef inline int _entry_compare(const TtlEntry* a, const TtlEntry* b) noexcept nogil:
    if a.dot.origin != b.dot.origin:
        return -1 if a.dot.origin < b.dot.origin else 1
    return dot_compare(a.dot, b.dot) or (a.slot > b.slot) - (a.slot < b.slot)


cdef int add_ttl_entry(LifetimeRecord* record, const TtlEntry* entry) noexcept nogil:
    cdef size_t at = record.count
    if reserve_ttl_entry(record) < 0:
        return Status.ERR_MEMORY
    while at and _entry_compare(entry, &record.entries[at - 1]) < 0:
        record.entries[at] = record.entries[at - 1]
        at -= 1
    record.entries[at] = entry[0]
    record.count += 1
    return Status.OK


cdef bint has_ttl_entry_of(const Head* head, uint64_t origin) noexcept nogil:
    cdef size_t i
    for i in range(head.record.count):
        if head.record.entries[i].dot.origin == origin:
            return True
    return False


cdef void replace_ttl_entries(Head* head, int roles, Dot upto, uint64_t after=0) noexcept nogil:
    cdef TtlEntry* entry
    cdef size_t i
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if entry.dot.origin == upto.origin and after < entry.dot.timestamp <= upto.timestamp:
            if not (roles & UNLESS_SEALED and is_sealed(entry)):
                entry.is_replaced |= roles >> entry.role & 1


cdef TtlEntry* _find_entry(const Head* head, const TtlEntry* wanted) noexcept nogil:
    cdef size_t i
    for i in range(head.record.count):
        if _entry_compare(&head.record.entries[i], wanted) == 0 and not head.record.entries[i].is_replaced:
            return &head.record.entries[i]
    return NULL


cdef int join_lifetime(Head* mine, const Head* theirs) noexcept nogil:
    cdef TtlEntry* entry
    cdef const TtlEntry* other
    cdef size_t i
    for i in range(mine.record.count):
        entry = &mine.record.entries[i]
        other = _find_entry(theirs, entry)
        if other == NULL:
            entry.is_replaced |= head_context(theirs, entry.dot.origin) >= entry.dot.timestamp
        elif other.life.origin == 0 and other.life.timestamp == other.dot.timestamp:
            # A collected copy wins, because it stands for the entries that its side has dropped.
            entry.life, entry.since = other.life, other.since
    for i in range(theirs.record.count):
        other = &theirs.record.entries[i]
        if not other.is_replaced and head_context(mine, other.dot.origin) < other.dot.timestamp:
            if add_ttl_entry(&mine.record, other) < 0:
                return Status.ERR_MEMORY
    return Status.OK


# ---- the part of a change ----


cdef uint8_t* store_lifetime_start(uint8_t* at, int actions, Dot dot, uint64_t stable) noexcept nogil:
    at[0], at[1] = PART_LIFETIME, <uint8_t>actions
    return at + 2 + store_varint(at + 2, dot.timestamp - stable if 1 < stable < dot.timestamp else 0)


cdef int put_lifetime_part(
    Buffer* into, int actions, Dot dot, uint64_t stable, const LifetimeRecord* held, const LifetimeRecord* added
) noexcept nogil:
    cdef size_t i, named = 0
    if buffer_reserve(into, (held.count + added.count + 1) * ENTRY_BYTES_MAX) < 0:
        return Status.ERR_MEMORY
    cdef uint8_t* length = store_lifetime_start(into.data + into.size, actions, dot, stable)
    cdef uint8_t* start = length + 10
    cdef uint8_t* at = start
    for i in range(held.count):
        if held.entries[i].is_replaced:
            at, named = at + store_varint(at, held.entries[i].slot), named + 1
    cdef size_t size = _store_entries(at, added, dot) - start
    at = <uint8_t*>memmove(length + store_varint(length, size), start, size) + size
    into.size = at + store_varint(at, named) - into.data
    for i in range(held.count if named else 0):
        if held.entries[i].is_replaced and put_dot(into, held.entries[i].dot):
            return Status.ERR_MEMORY
    return Status.OK


cdef bint lifetime_part_fits(const Part* part, Dot dot) noexcept nogil:
    cdef Reader r = reader_of(part.value)
    cdef TtlEntry entry
    cdef size_t _i
    for _i in range(part.dot_count):
        get_varint(&r)
    entry.dot = dot
    while reader_left(&r) and not r.failed:
        get_ttl_entry(&r, &entry, entry.dot)
        r.failed |= dot_compare(entry.dot, dot) != 0 and entry.role != ROLE_TICK
    return not r.failed and part.after < dot.timestamp


cdef int merge_lifetime_part(Head* head, const Part* part, Dot dot, int roles) noexcept nogil:
    cdef Reader r = reader_of(part.value)
    cdef TtlEntry entry
    cdef TtlEntry* held
    cdef size_t i
    cdef int own = TTL_ROLES * (part.flags & REPLACES_OWN_TTLS) | RUN_ROLES * (part.flags & REPLACES_OWN_RUNS != 0)
    # The writer cannot name the stable entries that it has collected, and that this store may still hold.
    for i in range(head.record.count if part.after else 0):
        held = &head.record.entries[i]
        held.is_replaced |= held.dot.timestamp <= dot.timestamp - part.after and not is_sealed(held)
    replace_ttl_entries(head, own | UNLESS_SEALED, Dot(dot.origin, UINT64_MAX))
    for i in range(part.dot_count):
        entry.dot, entry.slot = dot_at(part.dots, i), get_varint(&r)
        if (held := _find_entry(head, &entry)) != NULL:
            held.is_replaced = True
        if head.has_expiry and dot_compare(head.expiry_dot, entry.dot) == 0 and join_expiry(head, entry.dot, 0) < 0:
            return Status.ERR_MEMORY
    entry.dot = dot
    while reader_left(&r) and not r.failed:
        get_ttl_entry(&r, &entry, entry.dot)
        if dot_compare(entry.dot, dot):
            replace_ttl_entries(head, ALL_ROLES | UNLESS_SEALED, entry.dot)     # its writer has seen them, and has none
            continue
        for i in range(head.record.count if entry.role == ROLE_RUN else 0):
            held = &head.record.entries[i]
            held.is_replaced |= held.role == ROLE_RUN and held.dot.origin == dot.origin and held.since == entry.since
        if roles >> entry.role & 1 and add_ttl_entry(&head.record, &entry) < 0:
            return Status.ERR_MEMORY
    return Status.OK
