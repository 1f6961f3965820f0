"""Adding to the lifetime record; see lifetime_writes.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport PART_ELEMENT_STATE, PART_HEAD, PART_LIFETIMES, Change, change_parse, put_seen
from everwrite.crdt.clock cimport Dot, Vector, dot_compare, vector_covers, vector_get
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    ELEMENT_KINDS, KIND_BITS, KIND_FIELD_TTL, KIND_STRING, SPACE_USER, Collection, ContextWalk, Element, Head,
    Lifetimes, Row, TtlWrite, context_next, context_walk, element_encode, head_deadline, head_decode, head_encode,
    head_evicted, head_find, head_free, head_init, head_kind, head_row, head_write_dot, row_live,
)
from everwrite.crdt.ttl.field_expiry cimport field_deadline
from everwrite.crdt.ttl.implied_ttls cimport live_set_dot
from everwrite.crdt.ttl.lifetimes cimport (
    ENDED_STATE_BYTES_MAX, INLINE_STATE_BYTES_MAX, KEY_EVICTION, KEY_EXPIRY, OTHER_END, STATE_ONLY, LifetimeEnd,
    explicit_ttl, is_newest_write_a_delete, lifetimes_encode, lifetimes_free, lifetimes_init, newest_reset,
    newest_ttl_write, next_lifetime_end, no_ttl_write, put_lifetime_end, rests_on_open_repair, rests_on_repair,
    start_lifetimes, ttl_after_resets, ttl_of_survivors,
)
from everwrite.crdt.ttl.ttl_writes cimport add_reset_context, add_unseen_ttl, add_unseen_ttls
from everwrite.keys.changes.change_log cimport GROUP_BYTES_LIMIT
from everwrite.keys.elements cimport encode_elements
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.override_races cimport has_notice_mark
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, put_slice, put_u8, reader_of,
)
from everwrite.util.status cimport Status

cdef enum:
    CONNECTED_STATE_BYTES_MAX = 256 << 10
    SEARCHED_ELEMENTS_MAX = 1_000_000       # for unstable ones, within one write
    SEEN_ORIGINS_MAX = 256
    LAG_MS = 5000       # updates normally become stable sooner


cdef bint _has_met_other_stores(Keyspace keys) noexcept nogil:
    cdef size_t i
    for i in range(keys.applied.size):
        if keys.applied.dots[i].origin >> 16 != keys.own_origin >> 16:
            return True
    return False


cdef bint _has_other_writers(Keyspace keys) noexcept nogil:
    """Whether another region, or another embedded store, may write the loaded key."""
    if keys.has_policies or keys.has_other_regions:
        return keys.is_shared(keys.loaded_key())
    return _has_met_other_stores(keys)


cdef bint records_lifetimes(Keyspace keys) noexcept nogil:
    # A key that has a record shows that the cluster has been finalized.
    return keys.key.data[0] == SPACE_USER and (
        keys.head.has_lifetimes or (keys.writes_lifetimes and (keys.has_other_regions or _has_met_other_stores(keys)))
    )


cdef bint marks_field_ends(Keyspace keys) noexcept nogil:
    return records_lifetimes(keys) and _has_other_writers(keys)


cdef Dot _dot_of_delta(Keyspace keys) noexcept nogil:
    cdef Change change
    change_parse(buffer_slice(&keys.delta), &change)
    return change.dot


cdef int _put_lifetimes(Keyspace keys, Lifetimes* record) noexcept nogil:
    cdef int status = put_u8(&keys.delta, PART_LIFETIMES) or lifetimes_encode(record, &keys.delta)
    lifetimes_free(record)
    return status


cdef void _begin_reset(Keyspace keys, Lifetimes* record, int64_t deadline_ms) noexcept nogil:
    cdef const Vector* horizon = keys.background()
    cdef size_t i
    lifetimes_init(record)
    # Every member has reported after each stable update, so this store has all updates that are older.
    for i in range(horizon.size):
        record.unseen.seen_upto = max(record.unseen.seen_upto, horizon.dots[i].timestamp)
    for i in range(keys.head.size):
        add_reset_context(&record.unseen, Dot(keys.head.rows[i].origin, keys.head.rows[i].context))
    record.reset, record.dropped = TtlWrite(_dot_of_delta(keys), deadline_ms, 0), explicit_ttl(&keys.head)
    if keys.head.has_lifetimes and dot_compare(keys.head.lifetimes.dropped.dot, record.dropped.dot) > 0:
        record.dropped = keys.head.lifetimes.dropped
    record.reset_saw = record.dropped.dot
    if keys.head.has_lifetimes and dot_compare(keys.head.lifetimes.restart, record.reset_saw) > 0:
        record.reset_saw = keys.head.lifetimes.restart


cdef bint _has_only_own_set(Keyspace keys) noexcept nogil:
    """`delete_quick` takes such a key if it is in memory, and writes no record. The cache must not decide a result."""
    cdef const Head* head = &keys.head
    cdef const Row* row
    cdef size_t i
    for i in range(head.size):
        row = &head.rows[i]
        if row.counter or (row.origin != keys.own_origin and row.context > vector_get(keys.key_horizon(), row.origin)):
            return False
    return head.has_register and head.dot.origin == keys.own_origin and head.collection_count == 0


cdef int record_delete(Keyspace keys, int64_t repeated_ms) noexcept nogil:
    cdef Lifetimes record
    cdef const Head* head = &keys.head
    if not records_lifetimes(keys):
        return Status.OK
    if not (head.has_expiry or head.has_lifetimes or head.replacement.dot.timestamp):
        if _has_only_own_set(keys) or not _has_other_writers(keys):
            return Status.OK
    _begin_reset(keys, &record, repeated_ms)
    record.deletion = record.reset.dot
    return _put_lifetimes(keys, &record)


cdef int record_restart(Keyspace keys) noexcept nogil:
    cdef Lifetimes record
    cdef LifetimeEnd end
    cdef Buffer state
    cdef int cause, status = Status.OK
    if not records_lifetimes(keys):
        return status
    _begin_reset(keys, &record, 0)
    record.restart = record.reset.dot
    if keys.expired:
        # A delete may have repeated an older TTL than the newest that has arrived since.
        if not rests_on_repair(&keys.head) and dot_compare(ttl_after_resets(&keys.head).dot, record.dropped.dot) < 0:
            record.dropped = ttl_after_resets(&keys.head)
        record.ended = record.dropped.dot
        buffer_init(&state)
        status = put_ended_state(keys, &state)
        cause = KEY_EVICTION if head_evicted(&keys.head) else KEY_EXPIRY
        end = LifetimeEnd(record.restart, record.ended, newest_lifetime_end(keys), cause, buffer_slice(&state), False)
        status = status or put_lifetime_end(&record.ends, &end)
        buffer_free(&state)
    return _put_lifetimes(keys, &record) or status


cdef bint _hides_unstable_ttl(Keyspace keys) noexcept nogil:
    """Whether only the register has cleared a TTL, which would return if a concurrent delete replaced the register."""
    cdef const Head* head = &keys.head
    if not (head.has_expiry and head.has_register) or head_deadline(head):
        return False
    cdef TtlWrite write = newest_ttl_write(head)
    if write.deadline == 0 or dot_compare(write.dot, head_write_dot(head)) >= 0:
        return False
    if head.has_lifetimes and dot_compare(head.lifetimes.restart, write.dot) > 0:
        return False
    if vector_covers(keys.key_horizon(), write.dot.origin, write.dot.timestamp):
        return False
    return records_lifetimes(keys) and _has_other_writers(keys)


cdef int record_creation(Keyspace keys) noexcept nogil:
    """Unlike the survivors of a delete, a key that is written anew must not get a TTL that the delete has missed."""
    cdef Lifetimes record
    if not (is_newest_write_a_delete(&keys.head) or _hides_unstable_ttl(keys)):
        return Status.OK
    # The delete may have no record, which would leave the TTLs that it had seen to the new content.
    _begin_reset(keys, &record, 0)
    record.restart, record.reset, record.reset_saw = record.reset.dot, no_ttl_write(), Dot(0, 0)
    return _put_lifetimes(keys, &record)


cdef int _record_cleared_ttl(Keyspace keys) noexcept nogil:
    """An update can survive a delete that the SET before it loses to, and must not get a TTL before that SET."""
    cdef Lifetimes record
    cdef Dot written = live_set_dot(&keys.head)
    if dot_compare(written, newest_ttl_write(&keys.head).dot) <= 0:
        return Status.OK
    if not (records_lifetimes(keys) and _has_other_writers(keys)):
        return Status.OK
    # Until the SET is stable, an older TTL may still arrive.
    if vector_covers(keys.key_horizon(), written.origin, written.timestamp) and not _hides_unstable_ttl(keys):
        return Status.OK
    lifetimes_init(&record)
    start_lifetimes(&record, TtlWrite(written, 0, 0))
    return _put_lifetimes(keys, &record)


cdef bint _would_pass_for_survivor(Keyspace keys) noexcept nogil:
    """Whether a new write of this store would give the loaded key a TTL that a reset has removed."""
    cdef const Head* head = &keys.head
    cdef Dot reset = newest_reset(head)
    if not head.has_lifetimes or reset.timestamp == 0 or reset.origin >> 16 == keys.own_origin >> 16:
        return False
    if dot_compare(head.lifetimes.settled, reset) > 0:
        return False
    if vector_covers(keys.key_horizon(), reset.origin, reset.timestamp):
        return False
    return ttl_of_survivors(head, &keys.nothing).deadline != head_deadline(head)


cdef int record_update(Keyspace keys) noexcept nogil:
    """A client's later writes and removals must not change whether the key has the TTL of survivors."""
    cdef Lifetimes record
    cdef const Head* head = &keys.head
    if rests_on_open_repair(head, keys.key_horizon()):
        if dot_compare(head.lifetimes.relied, newest_reset(head)) > 0:
            return Status.OK
        lifetimes_init(&record)
        record.relied = _dot_of_delta(keys)
    elif _would_pass_for_survivor(keys):
        lifetimes_init(&record)
        record.settled = _dot_of_delta(keys)
    else:
        return _record_cleared_ttl(keys)
    return _put_lifetimes(keys, &record)


cdef int record_conditional_ttl(Keyspace keys, int64_t deadline_ms) noexcept nogil:
    """The head forgets a conditional write as soon as a newer delete arrives."""
    cdef Lifetimes record
    if not records_lifetimes(keys):
        return Status.OK
    lifetimes_init(&record)
    record.newest = TtlWrite(_dot_of_delta(keys), deadline_ms, 0)
    if rests_on_open_repair(&keys.head, keys.key_horizon()):
        record.relied = record.newest.dot
    return _put_lifetimes(keys, &record)


cdef int record_ttl_repair(Keyspace keys) noexcept nogil:
    cdef Lifetimes record
    lifetimes_init(&record)
    record.repair = _dot_of_delta(keys)
    # A store that has started its record at another time lists other writes, and would compute another TTL.
    if keys.head.has_lifetimes:
        add_unseen_ttls(&record.unseen, &keys.head.lifetimes.unseen, record.repair)
    else:
        add_unseen_ttl(&record.unseen, newest_ttl_write(&keys.head))
    return _put_lifetimes(keys, &record) or _put_seen_context(keys)


cdef int _put_seen_context(Keyspace keys) noexcept nogil:
    """Name the other origins' unstable updates of the loaded key, for `lags_repair`."""
    cdef Dot dots[<int>SEEN_ORIGINS_MAX]
    cdef const Row* row
    cdef size_t i, count = 0
    for i in range(keys.head.size):
        row = &keys.head.rows[i]
        if row.origin != keys.own_origin and row.context > vector_get(keys.key_horizon(), row.origin):
            if count < SEEN_ORIGINS_MAX and not has_notice_mark(row.seen):     # which this would erase
                dots[count] = Dot(row.origin, row.context)
                count += 1
    return put_seen(&keys.delta, dots, count) if count else <int>Status.OK


cdef int record_leftovers(Keyspace keys, Dot ttl, Dot previous, Slice state, bint removes) noexcept nogil:
    cdef Lifetimes record
    cdef int cause = OTHER_END if removes else STATE_ONLY
    cdef LifetimeEnd end = LifetimeEnd(_dot_of_delta(keys), ttl, previous, cause, state, False)
    lifetimes_init(&record)
    cdef int status = put_lifetime_end(&record.ends, &end)
    return _put_lifetimes(keys, &record) or status


cdef Dot newest_lifetime_end(Keyspace keys) noexcept nogil:
    cdef LifetimeEnd end
    cdef Dot newest = Dot(0, 0)
    cdef Reader ends
    if keys.head.has_lifetimes:
        ends = reader_of(buffer_slice(&keys.head.lifetimes.ends))
        while next_lifetime_end(&ends, &end):
            newest = end.dot
    return newest


cdef bint _is_horizon_stalled(Keyspace keys) noexcept nogil:
    """A replica that is away may go on counting. Only the state tells it which part of its total an end has removed."""
    cdef const Vector* horizon = keys.key_horizon()
    cdef size_t i
    for i in range(horizon.size):
        if <int64_t>(horizon.dots[i].timestamp >> 16) >= keys.clock.now_ms() - <int64_t>LAG_MS:
            return False
    return True


cdef bint _is_state_needed(Keyspace keys) noexcept nogil:
    """Whether a replica that has extended the TTL may lack some of the loaded key's updates."""
    cdef bint unstable = False
    cdef Dot dot
    cdef size_t i
    for i in range(keys.head.size):
        dot = Dot(keys.head.rows[i].origin, keys.head.rows[i].context)
        unstable |= not vector_covers(keys.key_horizon(), dot.origin, dot.timestamp)
        # A takeover could void that write, and keep an unordered update that spreads it.
        if not keys.clock.ordering and keys.uncommitted.has(keys.placement, dot, buffer_slice(&keys.key)):
            return False
    return (unstable or _is_horizon_stalled(keys)) and _has_other_writers(keys)


cdef int _put_ended_head(Keyspace keys, Head* copy, Buffer* into) noexcept nogil:
    """As `encode_head`, without the ends, and without changing the loaded head."""
    cdef ContextWalk walk = context_walk(&keys.head, keys.background())
    cdef Buffer stored
    cdef Dot dot
    cdef Row* row
    cdef int i
    buffer_init(&stored)
    cdef int status = head_encode(&keys.head, &stored) or head_decode(copy, buffer_slice(&stored))
    while status == Status.OK and context_next(&walk, &dot):
        if (row := head_row(copy, dot.origin)) == NULL:
            status = Status.ERR_MEMORY
        elif row.context < dot.timestamp:
            row.context, row.basis = dot.timestamp, 0
    copy.pack.kind = keys.encoded.size = 0
    if copy.has_lifetimes:
        copy.lifetimes.ends.size = 0
    for i in range(copy.collection_count):
        copy.collections[i].levels = 0
    status = status or head_encode(copy, &keys.encoded)
    buffer_free(&stored)
    return status or put_u8(into, PART_HEAD) or put_slice(into, buffer_slice(&keys.encoded))


cdef int _put_element_state(Keyspace keys, int kind, Slice name, const Element* element, Buffer* into) noexcept nogil:
    keys.encoded.size = 0
    cdef int status = element_encode(element, &keys.encoded) or put_u8(into, PART_ELEMENT_STATE)
    status = status or put_u8(into, <uint8_t>kind) or put_slice(into, name)
    return status or put_slice(into, buffer_slice(&keys.encoded))


cdef int _put_ttl_of_field(Keyspace keys, Slice name, const Element* field, Buffer* into) noexcept nogil:
    cdef int64_t deadline = field_deadline(keys.lsm, keys.loaded_key(), name, field)
    if deadline <= 0:
        return <int>deadline
    cdef int status = keys.load_element(KIND_FIELD_TTL, name)
    return status if status <= 0 else _put_element_state(keys, KIND_FIELD_TTL, name, &keys.element, into)


cdef bint _may_have_unstable_elements(Keyspace keys, int kind) noexcept nogil:
    """False if the head shows that every unstable update is newer than the newest element."""
    cdef const Collection* held = head_find(&keys.head, kind)
    cdef uint64_t stable
    cdef size_t i
    for i in range(0 if held == NULL else keys.head.size):
        stable = vector_get(keys.key_horizon(), keys.head.rows[i].origin)
        if stable < min(keys.head.rows[i].context, held.newest.timestamp):
            return True
    return False


cdef int _put_unstable_elements(Keyspace keys, Buffer* into, size_t size_max) noexcept nogil:
    """Of a key that is too large to be kept whole: the first of the elements that other replicas may lack."""
    cdef int kind = KIND_BITS if head_kind(&keys.head) == KIND_STRING else head_kind(&keys.head)
    cdef size_t fitting = 0, searched = 0
    cdef Walk walk
    cdef Slice name
    if TRAITS[kind].whole or not _may_have_unstable_elements(keys, kind):
        return Status.OK
    cdef int status = keys.walk_elements(kind, &walk)
    while status >= 0 and into.size == fitting and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        if (searched := searched + 1) > SEARCHED_ELEMENTS_MAX:
            break
        status = walk_element(&walk, keys.lsm, &keys.their_element)
        if status >= 0 and _has_unstable_write(&keys.their_element, keys.key_horizon()):
            status = _put_element_state(keys, kind, name, &keys.their_element, into)
            if TRAITS[kind].expiring and keys.head.field_deadline:
                status = status or _put_ttl_of_field(keys, name, &keys.their_element, into)
            fitting = into.size if into.size <= size_max else fitting
    walk_free(&walk, keys.lsm)
    into.size = fitting
    return min(status, 0)


cdef bint _has_unstable_write(const Element* element, const Vector* horizon) noexcept nogil:
    cdef size_t i
    for i in range(element.size):
        if not vector_covers(horizon, element.dots[i].dot.origin, element.dots[i].dot.timestamp):
            return True
    for i in range(element.row_count):
        if row_live(&element.rows[i]) and not vector_covers(horizon, element.rows[i].origin, element.rows[i].counter):
            return True
    return False


cdef size_t _ended_state_limit(Keyspace keys) noexcept nogil:
    """A large state delays the write and is sent to every replica, so that is done only while one of them lags."""
    cdef int64_t lagging_ms = keys.clock.now_ms() - <int64_t>LAG_MS
    cdef size_t i, limit = CONNECTED_STATE_BYTES_MAX
    cdef size_t used = keys.log.group.size + keys.log.borrowed_bytes + keys.delta.size
    cdef uint64_t stable
    for i in range(keys.head.size):
        stable = vector_get(keys.key_horizon(), keys.head.rows[i].origin)
        if stable < keys.head.rows[i].context and <int64_t>(stable >> 16) < lagging_ms:
            limit = ENDED_STATE_BYTES_MAX
    # It must not make a transaction too large.
    return limit if used + limit <= GROUP_BYTES_LIMIT // 2 else <size_t>INLINE_STATE_BYTES_MAX


cdef bint _may_fit_ended_state(const Head* head, size_t size_max) noexcept nogil:
    cdef uint64_t size = head.value.size
    cdef int i
    for i in range(head.collection_count):
        size += head.collections[i].count * sizeof(Dot)
    return size < size_max


cdef int put_ended_state(Keyspace keys, Buffer* into) noexcept nogil:
    cdef Head copy
    if not _is_state_needed(keys):
        return Status.OK
    cdef size_t limit = _ended_state_limit(keys)
    cdef int status = 1
    if _may_fit_ended_state(&keys.head, limit):
        head_init(&copy)
        status = _put_ended_head(keys, &copy, into) or encode_elements(keys, into, NULL, limit, ELEMENT_KINDS)
        head_free(&copy)
    if status > 0 or (status == 0 and into.size > limit):
        into.size = 0
        status = _put_unstable_elements(keys, into, limit)
    if status:
        into.size = 0
    return min(status, 0)
