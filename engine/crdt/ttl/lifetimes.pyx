"""The lifetime record; see lifetimes.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport calloc
from libc.string cimport memcpy, memmove, memset

from everwrite.crdt.change cimport put_dot
from everwrite.crdt.clock cimport Dot, Vector, dot_compare, vector_covers
from everwrite.crdt.state cimport (
    IF_SET, RESET_CONTEXT_MAX, TTL_EVICTED, UNSEEN_TTLS_MAX, Head, Lifetimes, TtlWrite, UnseenTtls, head_deadline,
    head_write_dot,
)
from everwrite.crdt.ttl.ttl_writes cimport (
    add_reset_context, add_unseen_ttl, deciding_write, drop_seen_ttls, has_unseen_ttl, in_reset_context, ttl_setter,
)
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_bytes, get_slice, get_u8, get_u64, get_varint,
    put_bytes, put_slice, put_u8, put_varint, reader_left, reader_of, slice_of, store_u64, store_varint,
)
from everwrite.util.status cimport Status

cdef enum:
    RECORD_DOTS = 10
    LITERAL_DOT = 255
    STATE_APART = 128       # added to the cause of an end
    # Of a record without its ends: a dot takes up to 17 bytes, and a varint 10.
    RECORD_BYTES_MAX = 17 * (RECORD_DOTS + RESET_CONTEXT_MAX) + 4 * 10 + 2 + 28 * UNSEEN_TTLS_MAX


cdef void lifetimes_init(Lifetimes* record) noexcept nogil:
    memset(record, 0, sizeof(Lifetimes) - sizeof(UnseenTtls))
    record.unseen.count = record.unseen.context_count = record.unseen.seen_upto = 0


cdef void start_lifetimes(Lifetimes* record, TtlWrite newest) noexcept nogil:
    record.newest = record.unseen.writes[0] = newest
    record.unseen.count = newest.dot.timestamp != 0


cdef void lifetimes_free(Lifetimes* record) noexcept nogil:
    buffer_free(&record.ends)


cdef Lifetimes* head_lifetimes(Head* head) noexcept nogil:
    if head.has_lifetimes:
        return head.lifetimes
    if head.lifetimes == NULL:
        head.lifetimes = <Lifetimes*>calloc(1, sizeof(Lifetimes))
        if head.lifetimes == NULL:
            return NULL
    cdef Buffer ends = head.lifetimes.ends
    lifetimes_init(head.lifetimes)
    head.lifetimes.ends = ends
    start_lifetimes(head.lifetimes, newest_ttl_write(head))
    head.lifetimes.ends.size, head.has_lifetimes = 0, True
    return head.lifetimes


# ---- codec ----


cdef void _list_record_dots(Lifetimes* record, Dot** dots) noexcept nogil:
    dots[0], dots[1], dots[2], dots[3] = &record.newest.dot, &record.dropped.dot, &record.reset.dot, &record.reset_saw
    dots[4], dots[5], dots[6], dots[7] = &record.restart, &record.deletion, &record.repair, &record.ended
    dots[8], dots[9] = &record.relied, &record.settled


cdef inline Dot _read_record_dot(Reader* r) noexcept nogil:
    cdef uint64_t origin = get_u64(r)
    return Dot(origin, get_u64(r))


cdef Dot _read_short_dot(Reader* r, Dot** known, int known_count) noexcept nogil:
    cdef int earlier = get_u8(r)
    if earlier == LITERAL_DOT:
        return _read_record_dot(r)
    r.failed |= earlier > known_count
    return known[earlier - 1][0] if 0 < earlier <= known_count else Dot(0, 0)


cdef uint8_t* _store_short_dot(uint8_t* at, Dot dot, Dot** known, int known_count) noexcept nogil:
    """Returns the end of what it has stored."""
    cdef int i
    at[0] = 0
    if dot.timestamp == 0:
        return at + 1
    for i in range(known_count):
        if known[i].timestamp == dot.timestamp and known[i].origin == dot.origin:
            at[0] = <uint8_t>(i + 1)
            return at + 1
    at[0] = LITERAL_DOT
    store_u64(at + 1, dot.origin)
    store_u64(at + 9, dot.timestamp)
    return at + 17


cdef void _read_unseen(UnseenTtls* unseen, Reader* r, Dot** known) noexcept nogil:
    cdef TtlWrite* write
    cdef int i
    unseen.seen_upto = get_varint(r)
    unseen.context_count = get_u8(r)
    unseen.count = get_u8(r)
    if unseen.context_count > RESET_CONTEXT_MAX or unseen.count > UNSEEN_TTLS_MAX:
        r.failed, unseen.context_count, unseen.count = True, 0, 0
    for i in range(unseen.context_count):
        unseen.context[i] = _read_short_dot(r, known, RECORD_DOTS)
        r.failed |= i > 0 and dot_compare(unseen.context[i - 1], unseen.context[i]) >= 0
    for i in range(unseen.count):
        write = &unseen.writes[i]
        write.dot = _read_short_dot(r, known, RECORD_DOTS)
        write.deadline = <int64_t>get_varint(r)
        write.condition = get_u8(r)
        r.failed |= write.deadline < 0 or write.condition > TTL_EVICTED | IF_SET
        r.failed |= i > 0 and dot_compare(unseen.writes[i - 1].dot, write.dot) >= 0


cdef uint8_t* _store_unseen(uint8_t* at, const UnseenTtls* unseen, Dot** known) noexcept nogil:
    cdef int i
    at += store_varint(at, unseen.seen_upto)
    at[0], at[1] = <uint8_t>unseen.context_count, <uint8_t>unseen.count
    at += 2
    for i in range(unseen.context_count):
        at = _store_short_dot(at, unseen.context[i], known, RECORD_DOTS)
    for i in range(unseen.count):
        at = _store_short_dot(at, unseen.writes[i].dot, known, RECORD_DOTS)
        at += store_varint(at, <uint64_t>unseen.writes[i].deadline)
        at[0] = <uint8_t>unseen.writes[i].condition
        at += 1
    return at


cdef Slice _read_record(Lifetimes* record, Reader* r) noexcept nogil:
    """Decode all but the ends, which it checks and returns."""
    cdef Dot* dots[RECORD_DOTS]
    cdef LifetimeEnd end
    cdef Dot last = Dot(0, 0)
    cdef int i
    _list_record_dots(record, dots)
    for i in range(RECORD_DOTS):
        dots[i][0] = _read_short_dot(r, dots, i)
    record.newest.deadline = <int64_t>get_varint(r)
    record.dropped.deadline = <int64_t>get_varint(r)
    record.reset.deadline = <int64_t>get_varint(r)
    r.failed |= min(record.newest.deadline, record.dropped.deadline, record.reset.deadline) < 0
    _read_unseen(&record.unseen, r, dots)
    cdef Slice ends = get_bytes(r, reader_left(r))
    cdef Reader each = reader_of(ends)
    while next_lifetime_end(&each, &end):
        r.failed |= dot_compare(end.dot, last) <= 0 or end.state.size > ENDED_STATE_BYTES_MAX
        r.failed |= end.cause > STATE_ONLY
        last = end.dot
    r.failed |= each.failed
    return ends


cdef bint lifetimes_are_valid(Slice stored) noexcept nogil:
    cdef Reader r = reader_of(stored)
    cdef Lifetimes record
    _read_record(&record, &r)
    return not r.failed


cdef Slice ends_of_record(Slice stored) noexcept nogil:
    cdef Reader r = reader_of(stored)
    cdef Lifetimes record
    return _read_record(&record, &r)


cdef int lifetimes_decode(Lifetimes* record, Slice stored) noexcept nogil:
    cdef Reader r = reader_of(stored)
    cdef Slice ends = _read_record(record, &r)
    record.ends.size = 0
    return <int>Status.ERR_DECODE if r.failed else put_bytes(&record.ends, ends.data, ends.size)


cdef int lifetimes_encode(const Lifetimes* record, Buffer* into) noexcept nogil:
    cdef Dot* dots[RECORD_DOTS]
    cdef uint8_t body[RECORD_BYTES_MAX]
    cdef uint8_t* at = body
    cdef int i
    _list_record_dots(<Lifetimes*>record, dots)
    for i in range(RECORD_DOTS):
        at = _store_short_dot(at, dots[i][0], dots, i)
    at += store_varint(at, <uint64_t>record.newest.deadline)
    at += store_varint(at, <uint64_t>record.dropped.deadline)
    at += store_varint(at, <uint64_t>record.reset.deadline)
    cdef size_t size = _store_unseen(at, &record.unseen, dots) - body
    cdef int status = put_varint(into, size + record.ends.size) or put_bytes(into, body, size)
    return status or put_bytes(into, record.ends.data, record.ends.size)


cdef bint next_lifetime_end(Reader* ends, LifetimeEnd* end) noexcept nogil:
    if reader_left(ends) == 0:
        return False
    end.dot = _read_record_dot(ends)
    end.ttl = _read_record_dot(ends)
    end.previous = _read_record_dot(ends)
    end.cause = get_u8(ends)
    end.is_apart, end.cause = end.cause >= STATE_APART, end.cause & ~STATE_APART
    end.state = get_slice(ends)
    return not ends.failed


cdef int put_lifetime_end(Buffer* ends, const LifetimeEnd* end) noexcept nogil:
    cdef int status = put_dot(ends, end.dot) or put_dot(ends, end.ttl) or put_dot(ends, end.previous)
    return status or put_u8(ends, <uint8_t>(end.cause + STATE_APART * end.is_apart)) or put_slice(ends, end.state)


# ---- join ----


cdef TtlWrite newest_ttl_write(const Head* head) noexcept nogil:
    if head.has_lifetimes:
        return head.lifetimes.newest
    if not head.has_expiry:
        return no_ttl_write()
    return TtlWrite(head.expiry_dot, head.ttls[head.ttl_count - 1].deadline if head.ttl_count else head.deadline, 0)


cdef void raise_ttl_write(TtlWrite* mine, TtlWrite theirs) noexcept nogil:
    """The newer dot wins. A write's TTL can only be cut short by an eviction, or removed."""
    cdef int order = dot_compare(mine.dot, theirs.dot)
    if order < 0 or (order == 0 and theirs.deadline < mine.deadline):
        mine.dot, mine.deadline = theirs.dot, theirs.deadline


cdef void add_ttl_write(Lifetimes* record, TtlWrite write) noexcept nogil:
    raise_ttl_write(&record.newest, write)
    add_unseen_ttl(&record.unseen, write)
    drop_seen_ttls(&record.unseen, record.dropped.dot)


cdef void _join_unseen(Lifetimes* record, const UnseenTtls* theirs) noexcept nogil:
    cdef int i
    add_reset_context(&record.unseen, Dot(0, theirs.seen_upto))
    for i in range(theirs.context_count):
        add_reset_context(&record.unseen, theirs.context[i])
    drop_seen_ttls(&record.unseen, record.dropped.dot)
    for i in range(theirs.count):
        add_unseen_ttl(&record.unseen, theirs.writes[i])
        drop_seen_ttls(&record.unseen, record.dropped.dot)


cdef inline Dot _newer_dot(Dot a, Dot b) noexcept nogil:
    return a if dot_compare(a, b) >= 0 else b


cdef int _ends_of_origin(Reader ends, uint64_t origin) noexcept nogil:
    cdef LifetimeEnd end
    cdef int count = 0
    while next_lifetime_end(&ends, &end):
        count += end.dot.origin == origin
    return count


cdef bint _is_superseded_end(const Lifetimes* record, Dot end, Reader earlier, Reader later) noexcept nogil:
    """Whether a delete has followed an end, or its origin has made enough others before and after it."""
    return dot_compare(end, record.deletion) < 0 or (
        _ends_of_origin(later, end.origin) >= KEPT_ENDS and _ends_of_origin(earlier, end.origin) >= KEPT_ENDS
    )


cdef bint _drop_ends(Lifetimes* record, const Vector* horizon) noexcept nogil:
    """Drop the ends that `horizon` covers or, with NULL, the superseded ones. Returns whether there were any."""
    cdef Reader r = reader_of(buffer_slice(&record.ends))
    cdef const uint8_t* start = r.at
    cdef size_t kept = 0, size = record.ends.size
    cdef LifetimeEnd end
    while next_lifetime_end(&r, &end):
        if not (
            _is_superseded_end(record, end.dot, reader_of(slice_of(record.ends.data, kept)), r) if horizon == NULL
            else vector_covers(horizon, end.dot.origin, end.dot.timestamp)
        ):
            memmove(record.ends.data + kept, start, r.at - start)
            kept += r.at - start
        start = r.at
    record.ends.size = kept
    return kept != size


cdef int _join_ends(Buffer* mine, Slice theirs) noexcept nogil:
    cdef Reader held = reader_of(buffer_slice(mine)), given = reader_of(theirs)
    cdef LifetimeEnd left, right
    cdef bint has_left = next_lifetime_end(&held, &left), has_right = next_lifetime_end(&given, &right)
    cdef Buffer both
    cdef int order, status = Status.OK
    buffer_init(&both)
    while status == Status.OK and (has_left or has_right):
        order = dot_compare(left.dot, right.dot) if has_left and has_right else -1 if has_left else 1
        if order > 0 and right.state.size > INLINE_STATE_BYTES_MAX:
            right.state.size, right.is_apart = 0, True
        status = put_lifetime_end(&both, &left if order <= 0 else &right)
        if order <= 0:
            has_left = next_lifetime_end(&held, &left)
        if order >= 0:
            has_right = next_lifetime_end(&given, &right)
    buffer_free(mine)
    mine[0] = both
    return status


cdef int join_lifetimes(Head* mine, const Lifetimes* theirs) noexcept nogil:
    cdef Lifetimes* record = head_lifetimes(mine)
    if record == NULL:
        return Status.ERR_MEMORY
    raise_ttl_write(&record.newest, theirs.newest)
    raise_ttl_write(&record.dropped, theirs.dropped)
    _join_unseen(record, &theirs.unseen)
    if dot_compare(theirs.reset.dot, record.reset.dot) > 0:
        record.reset, record.reset_saw = theirs.reset, theirs.reset_saw
    record.restart = _newer_dot(record.restart, theirs.restart)
    record.deletion = _newer_dot(record.deletion, theirs.deletion)
    record.relied = _newer_dot(record.relied, theirs.relied)
    record.settled = _newer_dot(record.settled, theirs.settled)
    record.repair, record.ended = _newer_dot(record.repair, theirs.repair), _newer_dot(record.ended, theirs.ended)
    cdef int status = _join_ends(&record.ends, buffer_slice(&theirs.ends)) if theirs.ends.size else Status.OK
    _drop_ends(record, NULL)
    return status


cdef inline bint _is_stable_dot(Dot dot, const Vector* horizon) noexcept nogil:
    return dot.timestamp == 0 or vector_covers(horizon, dot.origin, dot.timestamp)


cdef bint collect_lifetimes(Head* head, const Vector* horizon) noexcept nogil:
    if not head.has_lifetimes:
        return False
    cdef Lifetimes* record = head.lifetimes
    cdef bint changed = _drop_ends(record, horizon)
    cdef bint is_explicit = head.has_expiry and dot_compare(head.expiry_dot, record.newest.dot) == 0
    cdef bint is_shown = is_explicit and head.ttl_count == 0 and head.deadline == record.newest.deadline
    cdef int i
    if shows_missed_ttl(head) or not _is_stable_dot(record.restart, horizon):
        return changed
    for i in range(record.unseen.count - 1):
        if not _is_stable_dot(record.unseen.writes[i].dot, horizon):
            return changed
    # Without the record, a reset's TTL would pass for an explicit one, and a delete would erase a conditional one.
    if (
        record.ends.size == 0 and _is_stable_dot(record.reset.dot, horizon) and _is_stable_dot(record.repair, horizon)
        and (is_explicit or head_deadline(head) == 0)
        and (is_shown or _is_stable_dot(record.newest.dot, horizon))
    ):
        head.has_lifetimes, changed = False, True
    return changed


# ---- the TTL that follows ----


cdef TtlWrite explicit_ttl(const Head* head) noexcept nogil:
    cdef TtlWrite write = newest_ttl_write(head)
    cdef Dot value = head.replacement.dot
    if head.has_register and not head.tombstone:
        value = _newer_dot(value, head_write_dot(head))
    return TtlWrite(value, 0, 0) if dot_compare(value, write.dot) > 0 else write


cdef bint is_newest_write_a_delete(const Head* head) noexcept nogil:
    return (
        head.has_lifetimes and head.has_register and head.tombstone
        and dot_compare(head.dot, head.lifetimes.reset.dot) == 0 and dot_compare(head.lifetimes.restart, head.dot) < 0
    )


cdef TtlWrite ttl_missed_by_delete(const Head* head) noexcept nogil:
    cdef const Lifetimes* record = head.lifetimes
    if not is_newest_write_a_delete(head) or record.reset.deadline:
        return no_ttl_write()
    cdef TtlWrite write = explicit_ttl(head)
    raise_ttl_write(&write, record.dropped)
    if (
        write.deadline == 0 or write.dot.timestamp <= record.unseen.seen_upto
        or dot_compare(write.dot, _newer_dot(record.reset_saw, record.restart)) <= 0
    ):
        return no_ttl_write()
    return write


cdef bint shows_missed_ttl(const Head* head) noexcept nogil:
    return head.has_expiry and dot_compare(head.expiry_dot, head.dot) < 0 and ttl_missed_by_delete(head).deadline != 0


cdef Dot newest_reset(const Head* head) noexcept nogil:
    cdef Dot reset = head.lifetimes.reset.dot if head.has_lifetimes else Dot(0, 0)
    # A delete that is newer than the register has yielded to it, and so came first.
    if head.has_lifetimes and head.has_register and dot_compare(head.lifetimes.deletion, head.dot) > 0:
        reset = Dot(0, 0) if dot_compare(reset, head.lifetimes.deletion) == 0 else reset
    # The delete of a key that has never had a TTL writes no record.
    if head.has_register and head.tombstone and dot_compare(head.dot, head.replacement.dot) != 0:
        return _newer_dot(reset, head.dot)
    return reset


cdef bint is_repaired(const Head* head) noexcept nogil:
    cdef Dot base = head.ttls[0].dot if head.ttl_count else head.expiry_dot
    return (
        head.has_lifetimes and head.has_expiry and dot_compare(base, head.lifetimes.repair) == 0
        and dot_compare(base, head_write_dot(head)) >= 0
    )


cdef bint is_unseen_ttl(const Head* head, Dot write) noexcept nogil:
    return write.timestamp != 0 and (
        not head.has_lifetimes or dot_compare(write, head.lifetimes.dropped.dot) > 0
        or not in_reset_context(&head.lifetimes.unseen, write)
    )


cdef void add_implied_ttl(const Head* head, UnseenTtls* unseen, Dot value) noexcept nogil:
    if is_unseen_ttl(head, value) and not has_unseen_ttl(unseen, value):
        add_unseen_ttl(unseen, TtlWrite(value, 0, 0))


cdef void _list_unseen_ttls(const Head* head, UnseenTtls* unseen) noexcept nogil:
    """The record's unseen writes, and those that the rest of the head shows. Leaves out the context."""
    unseen.count = 0
    if head.has_lifetimes:
        unseen.count = head.lifetimes.unseen.count
        memcpy(unseen.writes, head.lifetimes.unseen.writes, unseen.count * sizeof(TtlWrite))
    else:
        add_unseen_ttl(unseen, newest_ttl_write(head))
    add_implied_ttl(head, unseen, head.replacement.dot)
    if head.has_register and not head.tombstone:
        add_implied_ttl(head, unseen, head_write_dot(head))


cdef bint _gives_ttl(const UnseenTtls* unseen, Dot write) noexcept nogil:
    cdef int i
    for i in range(unseen.count):
        if dot_compare(unseen.writes[i].dot, write) == 0:
            return unseen.writes[i].deadline != 0
    return False


cdef TtlWrite unrepaired_ttl(const Head* head) noexcept nogil:
    cdef const Lifetimes* record = head.lifetimes
    cdef Dot reset = newest_reset(head)
    cdef UnseenTtls unseen
    if not is_repaired(head):
        return TtlWrite(ttl_setter(head), head_deadline(head), 0)
    _list_unseen_ttls(head, &unseen)
    # A delete that has no TTL to repeat writes none.
    if dot_compare(reset, record.reset.dot) == 0 and (record.reset.deadline or dot_compare(reset, record.restart) == 0):
        if not has_unseen_ttl(&unseen, reset):      # a SET under the policy `siblings` restarts and sets a TTL at once
            add_unseen_ttl(&unseen, record.reset)
    cdef Dot since = _newer_dot(reset, head_write_dot(head)) if head.has_register else reset
    # As a delete, a replacement without a TTL writes none.
    if dot_compare(since, head.replacement.dot) == 0 and not _gives_ttl(&unseen, since):
        since.origin += 1
    return deciding_write(&unseen, since)


cdef TtlWrite ttl_after_resets(const Head* head) noexcept nogil:
    cdef TtlWrite write = explicit_ttl(head)
    cdef Dot reset = newest_reset(head)
    cdef const Lifetimes* record = head.lifetimes
    if dot_compare(write.dot, reset) >= 0:
        return TtlWrite(write.dot, unrepaired_ttl(head).deadline, 0)
    if not head.has_lifetimes or dot_compare(reset, record.reset.dot) != 0 or record.reset.deadline == 0:
        write = ttl_missed_by_delete(head)
        return write if write.deadline else TtlWrite(reset, 0, 0)
    return TtlWrite(record.dropped.dot, record.reset.deadline, 0)


cdef bint rests_on_repair(const Head* head) noexcept nogil:
    return is_repaired(head) and ttl_after_resets(head).deadline != head_deadline(head)


cdef bint rests_on_open_repair(const Head* head, const Vector* horizon) noexcept nogil:
    return head.has_lifetimes and not _is_stable_dot(newest_reset(head), horizon) and rests_on_repair(head)


cdef TtlWrite ttl_of_survivors(const Head* head, const Vector* horizon) noexcept nogil:
    cdef TtlWrite write = explicit_ttl(head), left = ttl_after_resets(head)
    cdef const Lifetimes* record = head.lifetimes
    cdef Dot reset = newest_reset(head)
    cdef UnseenTtls unseen
    cdef int i
    if reset.timestamp == 0:
        return left
    _list_unseen_ttls(head, &unseen)
    # Survivors are ordered after the resets, and so are the writes of the TTL that the resets had not seen.
    for i in range(unseen.count):
        if dot_compare(unseen.writes[i].dot, reset) < 0 and not _is_stable_dot(unseen.writes[i].dot, horizon):
            return TtlWrite(unseen.writes[unseen.count - 1].dot, deciding_write(&unseen, Dot(0, 0)).deadline, 0)
    if not head.has_lifetimes or dot_compare(record.restart, record.reset_saw) <= 0:
        return left
    # A delete has repeated the TTL of a value that another replica had already replaced.
    if dot_compare(write.dot, reset) > 0 and dot_compare(record.relied, reset) > 0 > dot_compare(record.restart, reset):
        add_unseen_ttl(&unseen, TtlWrite(record.restart, 0, 0))
        return TtlWrite(write.dot, deciding_write(&unseen, record.restart).deadline, 0)
    if dot_compare(write.dot, reset) >= 0 or left.deadline == 0:
        return left
    return TtlWrite(record.restart, 0, 0) if dot_compare(record.restart, write.dot) > 0 else write


cdef bint ttl_holds(const Head* head, TtlWrite result) noexcept nogil:
    cdef const UnseenTtls* unseen = &head.lifetimes.unseen
    cdef TtlWrite write = unseen.writes[unseen.count - 1] if unseen.count else head.lifetimes.newest
    return dot_compare(result.dot, write.dot) != 0 or result.deadline == write.deadline
