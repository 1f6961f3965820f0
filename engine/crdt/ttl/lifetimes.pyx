"""TTL entries and the rule that reads them; see lifetimes.pxd."""

from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t
from libc.stdlib cimport realloc
from libc.string cimport memmove, memset

from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.state cimport (
    Head, Lifetime, LifetimeRecord, TtlEntry, head_context, head_is_fold, register_deadline,
)
from everwrite.util.coding cimport (
    Buffer, Reader, empty_slice, get_u64, get_u8, get_varint, put_u64, put_u8, put_varint, reader_left,
)
from everwrite.util.status cimport Status

cdef enum EntryFlag:
    ENTRY_UNTIL = 1
    ENTRY_BASIS = 2
    ENTRY_SINCE = 4
    ENTRY_CUT = 8
    ENTRY_SPARE = 16
    ENTRY_ENDS_LATE_WRITES = 32
    ENTRY_FOLLOWS_WRITES = 64
    ENTRY_ENDS_KEY = 128        # an eviction if it has an `until`, else the removal of the expired key

cdef enum RecordFlag:
    # Below the number of entries.
    RECORD_BORN = 1
    RECORD_BORN_AS_REGISTER = 2
    RECORD_KEPT = 4
    RECORD_ONLY_REGISTER = 8    # the one entry has the register's dot, which is left out
    RECORD_FLAG_BITS = 4


# ---- codec: times are stored as their distance from the entry's dot, modulo 2^64 ----


cdef void get_ttl_entry(Reader* r, TtlEntry* entry, Dot dot) noexcept nogil:
    cdef uint8_t flags = get_u8(r)
    entry.dot = dot
    entry.until = <int64_t>((dot.timestamp >> 16) + get_varint(r)) if flags & ENTRY_UNTIL else 0
    entry.basis = dot.timestamp - (get_varint(r) if flags & ENTRY_BASIS else 0)
    entry.since = dot.timestamp - (get_varint(r) if flags & ENTRY_SINCE else 0)
    entry.cut = dot.timestamp - get_varint(r) if flags & ENTRY_CUT else 0
    entry.spare = <int64_t>((dot.timestamp >> 16) + get_varint(r)) if flags & ENTRY_SPARE else 0
    entry.ends_late_writes = flags & ENTRY_ENDS_LATE_WRITES != 0
    entry.follows_writes = flags & ENTRY_FOLLOWS_WRITES != 0
    entry.is_evicted = flags & ENTRY_ENDS_KEY != 0 and entry.until != 0
    entry.is_removal = flags & ENTRY_ENDS_KEY != 0 and entry.until == 0
    r.failed |= entry.until < 0 or entry.spare < 0


cdef uint8_t _entry_flags(const TtlEntry* entry) noexcept nogil:
    return (
        ENTRY_UNTIL * (entry.until != 0) | ENTRY_BASIS * (entry.basis != entry.dot.timestamp)
        | ENTRY_SINCE * (entry.since != entry.dot.timestamp) | ENTRY_CUT * (entry.cut != 0)
        | ENTRY_SPARE * (entry.spare != 0) | ENTRY_ENDS_LATE_WRITES * (entry.ends_late_writes != 0)
        | ENTRY_FOLLOWS_WRITES * (entry.follows_writes != 0) | ENTRY_ENDS_KEY * (entry.is_evicted or entry.is_removal)
    )


cdef int put_ttl_entry(Buffer* into, const TtlEntry* entry) noexcept nogil:
    cdef uint64_t timestamp = entry.dot.timestamp
    cdef uint8_t flags = _entry_flags(entry)
    cdef int status = put_u8(into, flags)
    if flags & ENTRY_UNTIL:
        status = status or put_varint(into, <uint64_t>entry.until - (timestamp >> 16))
    if flags & ENTRY_BASIS:
        status = status or put_varint(into, timestamp - entry.basis)
    if flags & ENTRY_SINCE:
        status = status or put_varint(into, timestamp - entry.since)
    if flags & ENTRY_CUT:
        status = status or put_varint(into, timestamp - entry.cut)
    if flags & ENTRY_SPARE:
        status = status or put_varint(into, <uint64_t>entry.spare - (timestamp >> 16))
    return status


cdef int lifetime_decode(Head* head, Reader* r) noexcept nogil:
    cdef uint64_t _i, header = get_varint(r)
    cdef TtlEntry entry
    cdef Dot dot = head.dot
    if header >> RECORD_FLAG_BITS > reader_left(r):
        return Status.ERR_DECODE
    if header & (RECORD_BORN | RECORD_BORN_AS_REGISTER):
        head.record.born = get_u64(r) if header & RECORD_BORN else head.dot.timestamp
    head.record.kept = get_u64(r) if header & RECORD_KEPT else 0
    for _i in range(header >> RECORD_FLAG_BITS):
        if not header & RECORD_ONLY_REGISTER:
            dot.origin = get_u64(r)
            dot.timestamp = get_u64(r)
        get_ttl_entry(r, &entry, dot)
        if add_ttl_entry(head, &entry) < 0:
            return Status.ERR_MEMORY
    return Status.ERR_DECODE if r.failed else Status.OK


cdef int lifetime_encode(const Head* head, Buffer* into) noexcept nogil:
    cdef const LifetimeRecord* record = &head.record
    cdef uint64_t header = record.count << RECORD_FLAG_BITS | RECORD_KEPT * (record.kept != 0)
    cdef size_t i
    if record.born:
        header |= RECORD_BORN_AS_REGISTER if head.has_register and record.born == head.dot.timestamp else RECORD_BORN
    if record.count == 1 and head.has_register and dot_compare(record.entries[0].dot, head.dot) == 0:
        header |= RECORD_ONLY_REGISTER
    cdef int status = put_varint(into, header)
    if header & RECORD_BORN:
        status = status or put_u64(into, record.born)
    if header & RECORD_KEPT:
        status = status or put_u64(into, record.kept)
    for i in range(record.count):
        if not header & RECORD_ONLY_REGISTER:
            status = status or put_u64(into, record.entries[i].dot.origin)
            status = status or put_u64(into, record.entries[i].dot.timestamp)
        status = status or put_ttl_entry(into, &record.entries[i])
    return status


# ---- join ----


cdef const TtlEntry* find_ttl_entry(const Head* head, uint64_t origin) noexcept nogil:
    cdef size_t i
    for i in range(head.record.count):
        if head.record.entries[i].dot.origin == origin:
            return &head.record.entries[i]
    return NULL


cdef inline bint _entry_precedes(const TtlEntry* a, const TtlEntry* b) noexcept nogil:
    return a.since < b.since or (a.since == b.since and dot_compare(a.dot, b.dot) < 0)


cdef int add_ttl_entry(Head* head, const TtlEntry* entry) noexcept nogil:
    cdef LifetimeRecord* record = &head.record
    cdef TtlEntry* grown
    cdef size_t at = 0
    if record.count == record.capacity:
        grown = <TtlEntry*>realloc(record.entries, (2 * record.capacity + 2) * sizeof(TtlEntry))
        if grown == NULL:
            return Status.ERR_MEMORY
        record.entries, record.capacity = grown, 2 * record.capacity + 2
    while at < record.count and _entry_precedes(&record.entries[at], entry):
        at += 1
    memmove(&record.entries[at + 1], &record.entries[at], (record.count - at) * sizeof(TtlEntry))
    record.entries[at] = entry[0]
    record.count += 1
    return Status.OK


cdef void remove_ttl_entries(Head* head, Dot upto) noexcept nogil:
    cdef TtlEntry* entries = head.record.entries
    cdef size_t i, kept = 0
    for i in range(head.record.count):
        if entries[i].dot.origin != upto.origin or entries[i].dot.timestamp > upto.timestamp:
            entries[kept] = entries[i]
            kept += 1
    head.record.count = kept


cdef int join_lifetime(Head* mine, const Head* theirs) noexcept nogil:
    cdef const TtlEntry* given
    cdef const TtlEntry* held
    cdef Dot dot
    cdef size_t i
    mine.record.born = max(mine.record.born, theirs.record.born)
    mine.record.kept = max(mine.record.kept, theirs.record.kept)
    for i in range(mine.record.count, 0, -1):
        dot = mine.record.entries[i - 1].dot
        given = find_ttl_entry(theirs, dot.origin)
        if head_context(theirs, dot.origin) >= dot.timestamp and (given == NULL or dot_compare(given.dot, dot) != 0):
            remove_ttl_entries(mine, dot)
    for i in range(theirs.record.count):
        given = &theirs.record.entries[i]
        held = find_ttl_entry(mine, given.dot.origin)
        # Of two copies the collected one wins, because it stands for the entries that its side has dropped.
        if head_context(mine, given.dot.origin) < given.dot.timestamp or (
            held != NULL and dot_compare(held.dot, given.dot) == 0 and _entry_flags(given) == ENTRY_UNTIL
        ):
            remove_ttl_entries(mine, given.dot)
            if add_ttl_entry(mine, given) < 0:
                return Status.ERR_MEMORY
    return Status.OK


# ---- the rule ----


cdef uint64_t newest_addition(const Head* head) noexcept nogil:
    cdef uint64_t newest = 0
    cdef size_t i
    for i in range(head.size):
        newest = max(newest, head.rows[i].counter)
    for i in range(<size_t>head.collection_count):
        newest = max(newest, head.collections[i].newest.timestamp)
    return newest


cdef inline bint _only_marks(const TtlEntry* entry) noexcept nogil:
    """A counting mark with a `since` has replaced an entry that started the lifetime, and stands for it."""
    return is_counting_mark(entry) and entry.since == entry.dot.timestamp


cdef void _extend_lifetime(Lifetime* life, const TtlEntry* entry) noexcept nogil:
    """Add the next entry in the order of `since`. After a gap it starts a new lifetime."""
    if (life.end if life.is_evicted else timestamp_at(life.deadline)) <= entry.since:
        life.cut = max(life.cut, min(life.end, entry.since), entry.cut)
        life.since, life.end, life.deadline, life.spare = entry.since, 0, 0, 0
    if entry.until:
        # The entry's writer had seen the writes up to its dot, so they are never late.
        life.end = max(life.end, timestamp_at(entry.until), entry.dot.timestamp + 1)
    if entry.until > life.deadline or (entry.until == life.deadline and dot_compare(entry.dot, life.dot) > 0):
        life.deadline, life.dot, life.is_evicted = entry.until, entry.dot, entry.is_evicted
    life.spare, life.basis = max(life.spare, entry.spare), max(life.basis, entry.basis)


cdef void _last_lifetime(const Head* head, uint64_t born, bint stale, Lifetime* life) noexcept nogil:
    """Of the entries that have not seen the value's birth, or of those that have."""
    cdef TtlEntry plain
    cdef const TtlEntry* entry
    cdef size_t i
    # While a cluster is being finalized, some nodes still write the TTL as a register.
    if head.has_expiry and register_deadline(head) and (head.expiry_dot.timestamp < born) == stale:
        memset(&plain, 0, sizeof(plain))
        plain.dot, plain.until = head.expiry_dot, head.deadline
        _extend_lifetime(life, &plain)
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if (entry.basis < born) == stale and not _only_marks(entry):
            _extend_lifetime(life, entry)
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        life.ends_late_writes |= entry.ends_late_writes and (entry.basis < born) == stale and entry.cut >= life.cut


cdef uint64_t birth_of_value(const Head* head) noexcept nogil:
    cdef uint64_t written = head.rank or head.dot.timestamp
    if head.has_register and not (head.tombstone or head_is_fold(head)) and written != head.record.kept:
        return written
    return head.record.born


cdef uint64_t _start_of_value(const Head* head, uint64_t born) noexcept nogil:
    """The timestamp of the value's first write. A refill is born at the delete, but may begin much later."""
    cdef const TtlEntry* entry
    cdef size_t i
    for i in range(head.record.count if born == head.record.born else 0):
        entry = &head.record.entries[i]
        if entry.basis >= born and not _only_marks(entry):
            return max(born, entry.since)
    return born


cdef void _spare_survivors(const Head* head, uint64_t born, Lifetime* life) noexcept nogil:
    """The shorter TTL of a refill must not end the writes that have survived its delete with a longer one."""
    cdef const TtlEntry* entry
    cdef size_t i
    for i in range(head.record.count if life.deadline and (head.tombstone or not head.has_register) else 0):
        entry = &head.record.entries[i]
        if entry.basis < born and entry.follows_writes and entry.until > life.deadline and not life.is_evicted:
            life.deadline, life.dot, life.end = entry.until, entry.dot, max(life.end, timestamp_at(entry.until))


cdef void _admit_late_writes(Lifetime* life, int64_t spare_ms, uint64_t newest) noexcept nogil:
    """Writes after the end of the last lifetime start another one, with the longer TTL that they may have seen."""
    if life.deadline == 0 or newest < life.end or life.is_evicted:
        return
    if timestamp_at(spare_ms) <= newest:
        if life.ends_late_writes:
            return
        spare_ms = 0
    life.cut, life.since, life.deadline, life.spare, life.is_late = life.end, life.end, spare_ms, 0, True


cdef void resolve_lifetime(Head* head) noexcept nogil:
    cdef Lifetime* life = &head.lifetime
    cdef Lifetime replaced
    cdef size_t i
    cdef uint64_t born = birth_of_value(head), start = _start_of_value(head, born)
    memset(life, 0, sizeof(Lifetime))
    memset(&replaced, 0, sizeof(Lifetime))
    head.has_record = head.record.count != 0 or head.record.born != 0 or head.record.kept != 0
    if not head.has_record:
        return
    if born:
        # The TTL of a replaced value hides only what had expired before the new value came.
        _last_lifetime(head, born, True, &replaced)
        life.cut, life.since = min(replaced.end if 0 < replaced.end <= start else replaced.cut, start), born
    _last_lifetime(head, born, False, life)
    _spare_survivors(head, born, life)
    _admit_late_writes(life, max(life.spare, replaced.deadline), newest_addition(head))
    life.basis = max(life.basis, born, head.record.born)
    if life.deadline == INT64_MAX:
        life.deadline = 0
    if life.cut == 0:
        return
    if head.has_register and not head.tombstone and head.dot.timestamp < life.cut:
        head.hides_register, head.tombstone, head.hidden_value, head.value = True, True, head.value, empty_slice()
    for i in range(head.size):
        head.rows[i].is_hidden = head.rows[i].floor < head.rows[i].counter < life.cut


cdef void reveal_string(Head* head) noexcept nogil:
    cdef size_t i
    if head.hides_register:
        head.hides_register, head.tombstone, head.value = False, False, head.hidden_value
    for i in range(head.size):
        head.rows[i].is_hidden = False


cdef bint collect_lifetime(Head* head) noexcept nogil:
    cdef LifetimeRecord* record = &head.record
    cdef const Lifetime* life = &head.lifetime
    cdef TtlEntry plain
    if life.deadline == 0:
        head.has_expiry = False
        record.count = record.kept = 0
    elif (
        newest_addition(head) >= timestamp_at(life.deadline) or life.is_evicted or register_deadline(head)
        or life.dot.timestamp < birth_of_value(head)
    ):
        return False    # one plain entry would give another result
    elif record.count == 1 and record.born == 0 and _entry_flags(record.entries) == ENTRY_UNTIL:
        return False
    else:
        memset(&plain, 0, sizeof(plain))
        plain.dot, plain.until = life.dot, life.deadline
        plain.basis = plain.since = life.dot.timestamp
        record.entries[0], record.count = plain, 1
    record.born = 0
    resolve_lifetime(head)
    return True
