"""TTL entries and the rule that reads them; see lifetimes.pxd."""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.stdlib cimport realloc
from libc.string cimport memset

from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.state cimport (
    Head, Lifetime, LifetimeRecord, Row, TtlEntry, head_context, head_is_fold, register_deadline, rows_find,
)
from everwrite.util.coding cimport (
    Buffer, Reader, buffer_reserve, empty_slice, get_u64, get_u8, get_varint, reader_left, store_u64, store_varint,
)
from everwrite.util.status cimport Status

cdef enum EntryFlag:
    ENTRY_UNTIL = 1
    ENTRY_BASIS = 2
    ENTRY_SINCE = 4
    ENTRY_CUT = 8
    ENTRY_SPARE = 16
    # With an `until`:
    ENTRY_FIRST = 32
    ENTRY_FOLLOWS_WRITES = 64
    ENTRY_EVICTED = 128
    # Without, it has one of these roles or none:
    ENTRY_RUN = 32
    ENTRY_CREATION = 64
    ENTRY_COUNTING_RUN = 96     # `written` follows
    ENTRY_REMOVAL = 128
    ENTRY_WRITTEN_CREATION = 192    # `written` follows, also in the next
    ENTRY_EMPTIED_CREATION = 224
    ENTRY_ROLES = 224

cdef enum RecordFlag:
    # Below the number of entries.
    RECORD_BORN = 1
    RECORD_BORN_AS_REGISTER = 2
    RECORD_KEPT = 4
    RECORD_ONLY_REGISTER = 8    # the one entry has the register's dot, which is left out
    RECORD_FLAG_BITS = 4


# ---- codec: times are stored as their distance from the entry's dot, modulo 2^64 ----


cdef void get_ttl_entry(Reader* reader, TtlEntry* entry, Dot dot) noexcept nogil:
    cdef Reader r = reader[0]   # a copy stays in registers
    cdef uint8_t flags = get_u8(&r)
    cdef int role = 0 if flags & ENTRY_UNTIL else flags & ENTRY_ROLES
    memset(entry, 0, sizeof(TtlEntry))
    entry.dot = dot
    entry.basis = entry.since = entry.written = dot.timestamp
    if flags & ENTRY_UNTIL:
        entry.until = <int64_t>((dot.timestamp >> 16) + get_varint(&r))
        entry.is_first, entry.follows_writes = flags & ENTRY_FIRST != 0, flags & ENTRY_FOLLOWS_WRITES != 0
        entry.is_evicted = flags & ENTRY_EVICTED != 0
        r.failed |= entry.until <= 0
    elif role == ENTRY_CREATION or role >= ENTRY_WRITTEN_CREATION:
        entry.is_creation, entry.is_emptied, entry.basis = True, role == ENTRY_EMPTIED_CREATION, 0
    else:
        entry.is_run, entry.is_removal = role == ENTRY_RUN or role == ENTRY_COUNTING_RUN, role == ENTRY_REMOVAL
    if flags & ENTRY_BASIS:
        entry.basis = dot.timestamp - get_varint(&r)
    if flags & ENTRY_SINCE:
        entry.since -= get_varint(&r)
    if flags & ENTRY_CUT:
        entry.cut = dot.timestamp - get_varint(&r)
    if flags & ENTRY_SPARE:
        entry.spare = <int64_t>((dot.timestamp >> 16) + get_varint(&r))
        r.failed |= entry.spare < 0
    if role == ENTRY_COUNTING_RUN or role >= ENTRY_WRITTEN_CREATION:
        entry.written = get_varint(&r) + (dot.timestamp if entry.is_creation else 0)
    reader[0] = r


cdef inline uint8_t _entry_flags(const TtlEntry* entry) noexcept nogil:
    cdef bint is_written = entry.written != entry.dot.timestamp
    cdef int role = ENTRY_REMOVAL * entry.is_removal
    if entry.until:
        role = ENTRY_UNTIL | ENTRY_FIRST * entry.is_first | ENTRY_FOLLOWS_WRITES * entry.follows_writes
        role |= ENTRY_EVICTED * entry.is_evicted
    elif entry.is_run:
        role = ENTRY_COUNTING_RUN if is_written else ENTRY_RUN
    elif entry.is_creation:
        role = ENTRY_EMPTIED_CREATION if entry.is_emptied else ENTRY_WRITTEN_CREATION if is_written else ENTRY_CREATION
    return (
        role | ENTRY_BASIS * (entry.basis != (0 if entry.is_creation else entry.dot.timestamp))
        | ENTRY_SINCE * (entry.since != entry.dot.timestamp) | ENTRY_CUT * (entry.cut != 0)
        | ENTRY_SPARE * (entry.spare != 0)
    )


cdef uint8_t* store_ttl_entry(uint8_t* at, const TtlEntry* entry) noexcept nogil:
    cdef uint64_t timestamp = entry.dot.timestamp
    cdef uint8_t flags = _entry_flags(entry)
    at[0] = flags
    at += 1
    if flags & ENTRY_UNTIL:
        at += store_varint(at, <uint64_t>entry.until - (timestamp >> 16))
    if flags & ENTRY_BASIS:
        at += store_varint(at, timestamp - entry.basis)
    if flags & ENTRY_SINCE:
        at += store_varint(at, timestamp - entry.since)
    if flags & ENTRY_CUT:
        at += store_varint(at, timestamp - entry.cut)
    if flags & ENTRY_SPARE:
        at += store_varint(at, <uint64_t>entry.spare - (timestamp >> 16))
    if entry.is_emptied or ((entry.is_run or entry.is_creation) and entry.written != timestamp):
        at += store_varint(at, entry.written - (timestamp if entry.is_creation else 0))
    return at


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
    if buffer_reserve(into, (record.count + 1) * (sizeof(Dot) + ENTRY_BYTES_MAX)) < 0:
        return Status.ERR_MEMORY
    cdef uint8_t* at = into.data + into.size
    at += store_varint(at, header)
    if header & RECORD_BORN:
        store_u64(at, record.born)
        at += 8
    if header & RECORD_KEPT:
        store_u64(at, record.kept)
        at += 8
    for i in range(record.count):
        store_u64(at, record.entries[i].dot.origin)
        store_u64(at + 8, record.entries[i].dot.timestamp)
        at = store_ttl_entry(at if header & RECORD_ONLY_REGISTER else at + 16, &record.entries[i])
    into.size = at - into.data
    return Status.OK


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
    cdef size_t at = record.count
    if record.count == record.capacity:
        grown = <TtlEntry*>realloc(record.entries, (2 * record.capacity + 2) * sizeof(TtlEntry))
        if grown == NULL:
            return Status.ERR_MEMORY
        record.entries, record.capacity = grown, 2 * record.capacity + 2
    while at and _entry_precedes(entry, &record.entries[at - 1]):
        record.entries[at] = record.entries[at - 1]
        at -= 1
    record.entries[at] = entry[0]
    record.count += 1
    return Status.OK


cdef void remove_ttl_entries(Head* head, Dot upto, bint only_runs=False) noexcept nogil:
    cdef TtlEntry* entries = head.record.entries
    cdef size_t i, kept = 0
    for i in range(head.record.count):
        if entries[i].dot.origin != upto.origin or entries[i].dot.timestamp > upto.timestamp or (
            only_runs and not entries[i].is_run
        ):
            entries[kept] = entries[i]
            kept += 1
    head.record.count = kept


cdef void advance_creation(Head* head, Dot update, bint is_emptied) noexcept nogil:
    cdef TtlEntry* entry
    cdef size_t i
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if entry.is_creation and entry.dot.origin == update.origin and entry.written < update.timestamp + is_emptied:
            entry.written, entry.is_emptied = update.timestamp, is_emptied


cdef const TtlEntry* _entry_with(const Head* head, Dot dot) noexcept nogil:
    cdef size_t i
    for i in range(head.record.count):
        if dot_compare(head.record.entries[i].dot, dot) == 0:
            return &head.record.entries[i]
    return NULL


cdef int join_lifetime(Head* mine, const Head* theirs) noexcept nogil:
    cdef const TtlEntry* entry
    cdef size_t i
    mine.record.born = max(mine.record.born, theirs.record.born)
    mine.record.kept = max(mine.record.kept, theirs.record.kept)
    cdef size_t kept = 0
    for i in range(mine.record.count):
        entry = &mine.record.entries[i]
        if head_context(theirs, entry.dot.origin) < entry.dot.timestamp or _entry_with(theirs, entry.dot) != NULL:
            mine.record.entries[kept] = entry[0]
            kept += 1
    mine.record.count = kept
    for i in range(theirs.record.count):
        entry = &theirs.record.entries[i]
        # Of two copies the collected one wins, because it stands for the entries that its side has dropped.
        if _entry_flags(entry) == ENTRY_UNTIL and _entry_with(mine, entry.dot) != NULL:
            remove_ttl_entries(mine, entry.dot)
        elif head_context(mine, entry.dot.origin) >= entry.dot.timestamp:
            if entry.is_creation:
                advance_creation(mine, Dot(entry.dot.origin, entry.written), entry.is_emptied)
            continue
        if add_ttl_entry(mine, entry) < 0:
            return Status.ERR_MEMORY
    return Status.OK


# ---- the rule ----


cdef inline Dot _newest_element(const Head* head) noexcept nogil:
    cdef Dot newest = Dot(0, 0)
    cdef int i
    for i in range(head.collection_count):
        if head.collections[i].newest.timestamp > newest.timestamp:
            newest = head.collections[i].newest
    return newest


cdef Dot newest_added(const Head* head) noexcept nogil:
    cdef Dot newest = _newest_element(head)
    cdef size_t i
    for i in range(head.size):
        if head.rows[i].counter > newest.timestamp:
            newest = Dot(head.rows[i].origin, head.rows[i].counter)
    return newest


cdef inline bint _has_value(const Head* head) noexcept nogil:
    """Whether the register is live, shown or hidden."""
    return head.has_register and (head.hides_register or not head.tombstone)


cdef inline bint _is_stale(const Head* head, const TtlEntry* entry, uint64_t born) noexcept nogil:
    """Whether it was meant for an older value. The writes of a concurrent creation survive all but a newer SET."""
    if entry.is_creation:
        return entry.dot.timestamp < born and _has_value(head)
    return entry.basis < born


cdef bint _is_void(const Head* head, const TtlEntry* entry) noexcept nogil:
    """Whether it is an emptied creation, and no write of it has survived that."""
    cdef const Row* row = rows_find(head.rows, head.size, entry.dot.origin)
    cdef const TtlEntry* run
    cdef size_t i
    for i in range(head.record.count if entry.is_emptied else 0):
        run = &head.record.entries[i]
        if run.is_run and run.cut and run.basis == entry.dot.timestamp:
            return False
    return entry.is_emptied and (row == NULL or row.counter <= row.floor)


cdef inline bint _is_interval(const Head* head, const TtlEntry* entry) noexcept nogil:
    """Whether it is part of a lifetime. A void creation only keeps the earlier ones hidden."""
    return not entry.is_run and not (entry.is_emptied and entry.cut == 0 and _is_void(head, entry))


cdef bint _is_permanent(const Head* head, const TtlEntry* entry, uint64_t born) noexcept nogil:
    """Whether it has created a key without a TTL. After an expiry that a renewal has undone, it was an update."""
    cdef const TtlEntry* other
    cdef size_t i
    if not entry.is_creation or _is_stale(head, entry, born) or _is_void(head, entry):
        return False
    for i in range(head.record.count):
        other = &head.record.entries[i]
        if other.since < entry.cut < timestamp_at(other.until) and not _is_stale(head, other, born):
            return False
    return True


cdef void _extend_lifetime(Lifetime* life, const TtlEntry* entry, int64_t until) noexcept nogil:
    """Add the next entry in the order of `since`. After a gap it starts a new lifetime."""
    if (life.end if life.is_evicted else timestamp_at(life.deadline)) <= entry.since:
        life.cut = max(life.cut, min(life.end, entry.since), entry.cut)
        life.since, life.end, life.deadline, life.spare = entry.since, 0, 0, 0
    elif entry.cut <= life.since:
        life.cut = max(life.cut, entry.cut)
    if until:
        # The entry's writer had seen the writes up to its dot, so they are never late.
        life.end = max(life.end, timestamp_at(until), entry.dot.timestamp + 1)
    if until > life.deadline or (until == life.deadline and dot_compare(entry.dot, life.dot) > 0):
        life.deadline, life.dot, life.is_evicted = until, entry.dot, entry.is_evicted
    life.spare, life.basis = max(life.spare, entry.spare), max(life.basis, entry.basis)


cdef void _last_lifetime(const Head* head, uint64_t born, bint stale, Lifetime* life) noexcept nogil:
    """Of the entries that have not seen the value's birth, or of those that have."""
    cdef TtlEntry plain
    cdef const TtlEntry* entry
    cdef size_t i
    # While a cluster is being finalized, some nodes still write the TTL as a register.
    if head.has_expiry and register_deadline(head) and (head.expiry_dot.timestamp < born) == stale:
        memset(&plain, 0, sizeof(plain))
        plain.dot = head.expiry_dot
        _extend_lifetime(life, &plain, head.deadline)
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if _is_stale(head, entry, born) == stale and _is_interval(head, entry):
            _extend_lifetime(life, entry, INT64_MAX if _is_permanent(head, entry, born) else entry.until)


cdef uint64_t birth_of_value(const Head* head) noexcept nogil:
    cdef uint64_t written = head.rank or head.dot.timestamp
    if _has_value(head) and not head_is_fold(head) and written != head.record.kept:
        return written
    return head.record.born


cdef uint64_t _start_of_value(const Head* head, uint64_t born) noexcept nogil:
    """The timestamp of the value's first write. A refill, or what follows an expired SET, begins after the birth."""
    cdef const TtlEntry* entry
    cdef size_t i
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if _is_interval(head, entry) and not _is_stale(head, entry, born):
            return max(born, entry.since) if born == head.record.born or entry.cut > born else born
    return born


cdef void _spare_survivors(const Head* head, uint64_t born, Lifetime* life) noexcept nogil:
    """The shorter TTL of a refill must not end the writes that have survived its delete with a longer one."""
    cdef const TtlEntry* entry
    cdef size_t i
    for i in range(head.record.count if life.deadline and (head.tombstone or not head.has_register) else 0):
        entry = &head.record.entries[i]
        if entry.basis < born and entry.follows_writes and entry.until > life.deadline and not life.is_evicted:
            life.deadline, life.dot, life.end = entry.until, entry.dot, max(life.end, timestamp_at(entry.until))


cdef void _admit_late_writes(const Head* head, Lifetime* life, int64_t spare_ms) noexcept nogil:
    """Writes after the end of the last lifetime start another one, with the longer TTL that they may have seen."""
    cdef uint64_t newest = newest_added(head).timestamp
    cdef bint has_run = False, only_counts = True
    cdef const TtlEntry* entry
    cdef size_t i
    if life.deadline == 0 or newest < life.end or life.is_evicted:
        return
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if entry.is_run and entry.dot.timestamp >= life.end:
            has_run, only_counts, spare_ms = True, only_counts and entry.written < life.end, max(spare_ms, entry.spare)
        # A creator's increments of a string leave no run.
        has_run |= entry.is_first and entry.until == life.deadline and _newest_element(head).timestamp < life.end
    if timestamp_at(spare_ms) <= newest:
        # A rate limiter sets its TTL once. Increments that have missed it must not make the key permanent.
        if has_run and only_counts:
            return
        spare_ms = 0
    life.cut, life.since, life.deadline, life.spare, life.is_late = life.end, life.end, spare_ms, 0, True


cdef Dot lost_late_write(const Head* head) noexcept nogil:
    cdef const Lifetime* life = &head.lifetime
    if life.deadline == 0 or life.is_late or life.is_evicted or newest_added(head).timestamp < life.end:
        return Dot(0, 0)
    return newest_added(head)


cdef bint _is_outlasted(const Head* head, const TtlEntry* entry) noexcept nogil:
    if _is_stale(head, entry, birth_of_value(head)):
        return entry.follows_writes
    return not entry.is_run and entry.since >= head.lifetime.since and (entry.until or entry.cut > head.lifetime.since)


cdef bint has_creation_at(const Head* head, uint64_t timestamp) noexcept nogil:
    cdef size_t i
    for i in range(head.record.count):
        if head.record.entries[i].is_creation and head.record.entries[i].dot.timestamp == timestamp:
            return True
    return False


cdef uint64_t _permanent_from(const Head* head, uint64_t origin) noexcept nogil:
    """From which timestamp on an origin's writes belong to a creation; UINT64_MAX if none does."""
    cdef uint64_t start = UINT64_MAX
    cdef const TtlEntry* entry
    cdef size_t i
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if entry.dot.origin >> 16 == origin >> 16 and entry.is_creation:     # also of an earlier incarnation
            start = min(start, entry.dot.timestamp)
        elif entry.dot.origin == origin and entry.is_run and entry.cut and has_creation_at(head, entry.basis):
            start = min(start, entry.cut)
    return start


cdef uint64_t outlasted_upto(const Head* head, uint64_t origin) noexcept nogil:
    cdef uint64_t end = 1, survivors = 0
    cdef const TtlEntry* entry
    cdef size_t i
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if not _is_outlasted(head, entry):
            continue
        if not _is_stale(head, entry, birth_of_value(head)):
            end = max(end, timestamp_at(entry.until) or entry.cut)
        elif entry.dot.origin == origin:
            # The writes of a newer value need not name a creation, so a stale TTL ends only its own origin's.
            survivors = entry.dot.timestamp
    return max(survivors, min(end, _permanent_from(head, origin)) - 1)


cdef int64_t _outlasted_deadline(const Head* head) noexcept nogil:
    """Of a key whose last lifetime has no end. 0 also if a PERSIST is the reason."""
    cdef const TtlEntry* entry
    cdef int64_t deadline = 0
    cdef size_t i
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if _is_outlasted(head, entry):
            deadline = max(deadline, entry.until or <int64_t>(entry.cut >> 16))
    return 0 if deadline == INT64_MAX else deadline


cdef inline bint _resolve_sole_entry(Head* head, uint64_t born) noexcept nogil:
    """The rule for nearly all keys: one TTL or creation, and nothing hidden or late. Returns whether that is so."""
    cdef const TtlEntry* entry = head.record.entries
    if head.record.count != 1 or head.has_expiry or entry.cut or entry.is_emptied or entry.basis < born:
        return False
    cdef int64_t until = INT64_MAX if entry.is_creation else entry.until
    cdef uint64_t end = max(timestamp_at(until), entry.dot.timestamp + 1)
    if until == 0 or newest_added(head).timestamp >= end:
        return False
    head.lifetime = Lifetime(
        0 if until == INT64_MAX else until, entry.dot, entry.since, end, 0, max(entry.basis, head.record.born),
        entry.spare, 0, entry.is_evicted, False,
    )
    return True


cdef void resolve_lifetime(Head* head) noexcept nogil:
    cdef uint64_t born = birth_of_value(head)
    head.has_record = head.record.count != 0 or head.record.born != 0 or head.record.kept != 0
    if not _resolve_sole_entry(head, born):
        _resolve_entries(head, born)


cdef void _resolve_entries(Head* head, uint64_t born) noexcept nogil:
    cdef Lifetime* life = &head.lifetime
    cdef Lifetime replaced
    cdef size_t i
    cdef uint64_t start = _start_of_value(head, born)
    memset(life, 0, sizeof(Lifetime))
    memset(&replaced, 0, sizeof(Lifetime))
    if not head.has_record:
        return
    if born:
        # The TTL of a replaced value hides only what had expired before the new value came.
        _last_lifetime(head, born, True, &replaced)
        life.cut, life.since = min(replaced.end if 0 < replaced.end <= start else replaced.cut, start), born
    _last_lifetime(head, born, False, life)
    if life.deadline == INT64_MAX:
        life.outlasted = _outlasted_deadline(head)
    _spare_survivors(head, born, life)
    _admit_late_writes(head, life, max(life.spare, replaced.deadline))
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
    if life.outlasted:
        return False
    if life.deadline == 0:
        head.has_expiry = False
        record.count = record.kept = 0
    elif (
        newest_added(head).timestamp >= timestamp_at(life.deadline) or life.is_evicted or register_deadline(head)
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
