"""Local updates; see deltas.pxd."""

from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t, uint32_t, uint64_t, uint8_t
from libc.string cimport memcpy, memset

from everwrite.crdt.change cimport (
    ELEMENT_FRACTION, ELEMENT_TOTAL, ELEMENT_WRITE, PART_ELEMENT, PART_FLOORS, REGISTER_TOMBSTONE, Change, change_parse,
    put_bounded_expiry, put_change, put_clear, put_counter, put_deadline_over, put_element_reset, put_expiry,
    put_floor_fraction, put_floor_list, put_floors, put_register, put_register_end, put_seen, put_stamp,
    put_total_reset,
)
from everwrite.crdt.clock cimport Dot, dot_compare, put_dot, vector_get, vector_raise
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.partitions cimport leaf_set_has
from everwrite.crdt.state cimport (
    DECIMAL_ROW, IF_SET, TTL_EVICTED, Head, Kind, Row, TtlWrite, element_has_increments, head_context, head_count,
    head_deadline, head_live_kinds, head_string_live, head_ttl_dot, row_live, rows_find, total_count,
)
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.changes.change_log cimport GROUP_BYTES_LIMIT, FrameKind
from everwrite.keys.changes.coalescing cimport coalesce_delta
from everwrite.keys.delete_wins cimport (
    guard_overwrite, has_shared_sketch, has_yielding_rows, stamp_delta, stamp_yielding, stamps_writes,
)
from everwrite.keys.elements cimport cover_elements
from everwrite.keys.growth_guard cimport adds_data
from everwrite.keys.increment_hints cimport lacks_increments
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport merge_change
from everwrite.keys.preloading cimport preload_merge
from everwrite.keys.ttl.hidden_removals cimport put_surplus_total
from everwrite.keys.ttl.lifetime_writes cimport hides_expired_content, leaves_lifetime, put_lifetime
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.strings.siblings cimport shows_siblings
from everwrite.util.coding cimport (
    Slice, buffer_reserve, buffer_slice, empty_slice, put_bytes, put_slice, put_u8, put_u64, put_varint, slice_of,
    store_u64, store_varint,
)
from everwrite.util.fixed_point cimport fixed_t, parse_fixed
from everwrite.util.status cimport Status, fault_key, last_fault

cdef enum:
    # Of the length of a value that `delta` doesn't hold, where `delta` has a zero.
    LENGTH_BYTES_MAX = 4
    ELEMENT_PART_BYTES_MAX = 48     # without its name, value, dots and floors
    RESETS_BYTES = 32 << 20     # of one change of `reset_increments`


cdef int delta_begin(Keyspace keys) noexcept nogil:
    return _begin_update(keys, False)


cdef int delta_begin_delete(Keyspace keys) noexcept nogil:
    return _begin_update(keys, True)


cdef int _begin_update(Keyspace keys, bint wins) noexcept nogil:
    cdef Dot dot
    cdef uint64_t previous = head_context(&keys.head, keys.own_origin)
    cdef int status
    if keys.errors.refused:
        return keys.errors.refused
    if previous == 0 and (keys.head.size or keys.head.collection_count):
        # Collection may have left the row out.
        status = cover_elements(keys)
        if status < 0:
            return status
        previous = max(head_context(&keys.head, keys.own_origin), vector_get(keys.background(), keys.own_origin))
    dot.origin = keys.own_origin
    dot.timestamp = keys.clock.tick()
    keys.delta.size = 0
    keys.large.size = 0
    status = put_change(&keys.delta, 0, dot, previous, buffer_slice(&keys.key))
    if wins:
        return status or put_stamp(&keys.delta, dot.timestamp, dot)
    return status or (stamp_delta(keys, dot) if stamps_writes(keys) else Status.OK)


cdef int delta_end(Keyspace keys) noexcept nogil:
    cdef Change change
    if change_parse(buffer_slice(&keys.delta), &change) < 0:
        return keys.errors.fail(Status.ERR_MEMORY)
    cdef int status = put_lifetime(keys, &change)
    cdef bint is_rewritten = keys.delta.data != change.body.data
    change.parts.size += keys.delta.size - change.body.size
    change.body.size = keys.delta.size
    if status >= 0 and keys.head.has_register and keys.head.dot.origin != keys.own_origin:
        status, is_rewritten = guard_overwrite(keys), True
    if status >= 0 and (keys.yields or has_yielding_rows(&keys.head) or has_shared_sketch(keys)):
        status, is_rewritten = stamp_yielding(keys, False), True
    if status or (is_rewritten and (status := change_parse(buffer_slice(&keys.delta), &change))):
        return status
    cdef size_t size = keys.delta.size
    cdef size_t grouped = keys.log.group.size + keys.log.borrowed_bytes
    if keys.large.size:
        size += keys.large.size + LENGTH_BYTES_MAX
    # What other stores could not take in one batch must not get into the log.
    if grouped + size > GROUP_BYTES_LIMIT:
        last_fault().offset = GROUP_BYTES_LIMIT     # names the limit, for the server's dispatcher
        return fault_key(Status.ERR_TOO_LARGE, keys.loaded_key())
    if keys.log.guard.watches_local(keys.log.wal.end + grouped + size) and adds_data(buffer_slice(&keys.delta)):
        status = keys.log.guard.admit_growth(grouped + size, False)
    status = status or keys.log.reserve(size)
    if status < 0:
        return status
    if keys.lsm.cache.attempt.missed:
        return Status.ERR_MISSED
    # The merge would end at its first miss, so the reads would not overlap.
    if keys.lsm.cache.attempt.may_miss and keys.lsm.cache.cold_attempts and (status := preload_merge(keys, &change)):
        return status
    if keys.coalesces_from and (status := coalesce_delta(keys, &change)):
        return min(status, 0)
    status = merge_change(keys, &change)
    if status < 0:
        return status
    keys.local_changes += 1
    if vector_raise(&keys.applied, change.dot.origin, change.dot.timestamp) < 0:
        return keys.errors.fail(Status.ERR_MEMORY)
    # The next update of a group builds its delta in the same buffer.
    return _log_large(keys) if keys.large.size else keys.log.add_change(change.body, True)


cdef int put_large_register(Keyspace keys, Slice value) noexcept nogil:
    """The part of a register write, in `delta`, whose value goes straight from where it is to log and table."""
    cdef int failed = put_register(&keys.delta, 0, keys.head.dot, slice_of(NULL, 0))
    keys.large = value
    keys.large_at = keys.delta.size - 1
    return failed


cdef int _log_large(Keyspace keys) noexcept nogil:
    """Log the delta with the large value in its place."""
    cdef uint8_t length[10]
    cdef Slice before = slice_of(keys.delta.data, keys.large_at)
    cdef Slice behind = slice_of(keys.delta.data + keys.large_at + 1, keys.delta.size - keys.large_at - 1)
    cdef int length_size = store_varint(length, keys.large.size)
    cdef int failed = 0
    if keys.log.group.size == 0:
        failed = put_u8(&keys.log.group, FrameKind.FRAME_CHANGES)
    failed |= put_varint(&keys.log.group, before.size + length_size + keys.large.size + behind.size)
    failed |= put_bytes(&keys.log.group, before.data, before.size) | put_bytes(&keys.log.group, length, length_size)
    failed |= keys.log.group_put(keys.large) | put_bytes(&keys.log.group, behind.data, behind.size)
    keys.large.size = 0
    if failed:
        return keys.errors.fail(Status.ERR_MEMORY)
    return Status.OK if keys.log.grouping else keys.log.append_group()


# ---- parts of a delta ----


cdef int _put_kind_resets(Keyspace keys, int kind, size_t bytes_max) noexcept nogil:
    cdef Walk walk
    cdef Slice name
    cdef int status = keys.walk_elements(kind, &walk)
    walk.now_ms = live_elements_view(kind)
    while status >= 0 and keys.delta.size <= bytes_max and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        status = walk_element(&walk, keys.lsm, &keys.element)
        if status == Status.OK and element_has_increments(&keys.element):
            status = put_element_reset(&keys.delta, kind, name, &keys.element)
    walk_free(&walk, keys.lsm)
    return min(status, 0)


cdef int _put_element_resets(Keyspace keys, int mask, size_t bytes_max) noexcept nogil:
    """A part with the floors of each element that has live increments, until the delta exceeds `bytes_max`."""
    cdef int i, kind, status = Status.OK
    for i in range(keys.head.collection_count):
        kind = keys.head.collections[i].kind
        if mask >> kind & 1 and TRAITS[kind].counters and not lacks_increments(keys):
            status = status or _put_kind_resets(keys, kind, bytes_max)
    return status


cdef int reset_increments(Keyspace keys, Slice key) noexcept nogil:
    cdef size_t empty
    cdef int status = Status.OK
    last_fault().offset = 0
    while status == Status.OK:
        status = min(keys.begin(key), 0) or delta_begin(keys)
        empty = keys.delta.size
        status = status or _put_element_resets(keys, head_live_kinds(&keys.head), RESETS_BYTES)
        if keys.delta.size == empty:
            break
        status = status or delta_end(keys)
    return status


cdef int _put_clears(Keyspace keys, int mask, bint keeps_ttls) noexcept nogil:
    cdef size_t start = keys.delta.size
    cdef int status = _put_element_resets(keys, mask, GROUP_BYTES_LIMIT)
    if keeps_ttls and keys.delta.size > start:
        # The fields are being counted. Concurrent increments survive a delete, and must still expire.
        mask &= ~(1 << Kind.KIND_FIELD_TTL)
    if mask and status == Status.OK:
        status = cover_elements(keys)
    if mask and status == Status.OK:
        status = put_clear(&keys.delta, mask, &keys.head, keys.background())
    return status


cdef int put_resets(Keyspace keys, bint wins=False) noexcept nogil:
    """Beside a register write: floors of the counter and removal of every element that was observed.

    `wins`: the write is a delete that defeats concurrent updates.
    """
    cdef int mask = head_live_kinds(&keys.head)
    cdef int status = put_floors(&keys.delta, keys.head.rows, keys.head.size)
    return status if status < 0 else _put_clears(keys, mask, not wins)


cdef int _put_lifetime_floor(Keyspace keys) noexcept nogil:
    """Record in the state that the expired key's lifetime has ended: a floor at the update that set its TTL.

    The floor resets no increment that the removal does not. Only release 0.6 reads it.
    """
    cdef Dot ttl = keys.head.expiry_dot
    cdef const Row* row = rows_find(keys.head.rows, keys.head.size, ttl.origin)
    cdef int64_t total = 0
    cdef uint64_t fraction = 0
    if row != NULL:
        if max(row.counter, row.floor) >= ttl.timestamp:
            return Status.OK
        total = row.total if row_live(row) else row.floor_total
        fraction = row.fraction & ~DECIMAL_ROW if row_live(row) else row.floor_fraction
    return (
        put_u8(&keys.delta, PART_FLOORS)
        | put_varint(&keys.delta, 1 + (fraction != 0))
        | put_floor_fraction(&keys.delta, ttl.origin, fraction)
        | put_dot(&keys.delta, ttl)
        | put_u64(&keys.delta, <uint64_t>total)
    )


cdef int put_removals(Keyspace keys, int keep) noexcept nogil:
    """Remove what was observed of the other kinds, or, past the deadline, of every kind.

    The register's tombstone takes the dot of the write that it ends: it competes with
    nothing newer, as an observed removal must not.
    """
    cdef int mask
    cdef int status = Status.OK
    cdef bint anew = keep != Kind.KIND_NONE
    cdef bint over = keys.absent and head_deadline(&keys.head) != 0
    # A document is created whole, as by SET, which wins over a renewal.
    if anew and not TRAITS[keep].nested and hides_expired_content(keys):
        return put_deadline_over(&keys.delta, head_ttl_dot(&keys.head)) or put_expiry(&keys.delta, 0)
    if keys.expired:
        keep = Kind.KIND_NONE
    if over:
        # Before the removals, so that who has given the key a newer deadline knows what they are for.
        status = put_deadline_over(&keys.delta, head_ttl_dot(&keys.head))
        if keys.expired and not (keys.writes_lifetimes or keys.head.has_record):
            status |= _put_lifetime_floor(keys)
    if TRAITS[keep].type_kind != Kind.KIND_STRING and head_string_live(&keys.head):
        if keys.head.has_register and not keys.head.tombstone:
            status |= put_register_end(&keys.delta, &keys.head)
        status |= put_floors(&keys.delta, keys.head.rows, keys.head.size)
    mask = head_live_kinds(&keys.head) & ~(1 << keep)
    if TRAITS[keep].expiring:
        mask &= ~(1 << Kind.KIND_FIELD_TTL)
    if status == Status.OK and mask:
        status = _put_clears(keys, mask, False)
    if over and anew and status == Status.OK:
        # A key that is written anew must not inherit a deadline of what stood there before. Who only removes it
        # leaves the newer one that others may have given it.
        status = put_expiry(&keys.delta, 0)
    return status


cdef inline uint8_t* _store_part_slice(uint8_t* at, Slice text) noexcept nogil:
    """As `put_slice`, where there is room. Returns its end."""
    at += store_varint(at, text.size)
    if text.size:
        memcpy(at, text.data, text.size)
    return at + text.size


cdef int put_element(
    Keyspace keys, int kind, Slice name, uint8_t flags, Slice value, int64_t total, bint removes
) noexcept nogil:
    """One element part; with `removes`, it removes the observed dots of `element` and floors its counters."""
    cdef size_t i
    # A new lifetime overwrites nothing of the hidden one, which a renewal may bring back for longer.
    if keys.expired and flags and not TRAITS[kind].replaced and hides_expired_content(keys):
        removes = False
    cdef size_t floors = keys.element.row_count
    if floors and removes and flags and keys.head.lifetime.first_ended:
        for i in range(floors):
            if row_live(&keys.element.rows[i]) and put_total_reset(&keys.delta, kind, name, keys.element.rows[i]):
                return Status.ERR_MEMORY
        floors = 0
    if buffer_reserve(&keys.delta, ELEMENT_PART_BYTES_MAX + name.size + value.size) < 0:
        return Status.ERR_MEMORY
    cdef uint8_t* at = keys.delta.data + keys.delta.size
    cdef int failed = 0
    at[0], at[1] = <uint8_t>PART_ELEMENT, <uint8_t>kind
    at = _store_part_slice(at + 2, name)
    at[0] = flags
    at = _store_part_slice(at + 1, value) if flags & ELEMENT_WRITE else at + 1
    if flags & ELEMENT_TOTAL:
        store_u64(at, <uint64_t>total)
        at += 8
    if not removes:
        at[0] = at[1] = 0   # no dots and no floors
        keys.delta.size = at + 2 - keys.delta.data
        return Status.OK
    keys.delta.size = at + store_varint(at, keys.element.size) - keys.delta.data
    for i in range(keys.element.size):
        failed |= put_dot(&keys.delta, keys.element.dots[i].dot)
    return failed | put_floor_list(&keys.delta, keys.element.rows, floors)


cdef bint takes_updates(Keyspace keys) noexcept nogil:
    cdef fixed_t number
    return (
        not keys.head.has_register
        or keys.head.tombstone
        or head_live_kinds(&keys.head) != 0
        or parse_fixed(keys.head.value, &number)
    )


cdef int remove_last_elements(Keyspace keys) noexcept nogil:
    # A tombstone would also defeat the ordered writes that this store has not seen.
    if keys.is_shared(keys.loaded_key()):
        return delta_begin(keys) or put_removals(keys, Kind.KIND_NONE) or delta_end(keys)
    return put_tombstone(keys, False)


cdef int put_tombstone(Keyspace keys, bint may_win=True) noexcept nogil:
    # A SERIAL delete that was never accepted may arrive after the writes that have followed it.
    cdef bint wins = may_win and not keys.is_serial and keys.delete_wins(keys.loaded_key())
    # Unless it wins, concurrent updates survive the delete, and must still expire.
    cdef int64_t deadline = head_deadline(&keys.head) if takes_updates(keys) and not wins else 0
    cdef int status = _begin_update(keys, wins)
    status = status or put_register(&keys.delta, REGISTER_TOMBSTONE, keys.head.dot, empty_slice())
    status = status or put_resets(keys, wins)
    if status == Status.OK and deadline:
        status = put_expiry(&keys.delta, deadline)
    return min(status or delta_end(keys), 0) or 1


cdef int _put_early_expiry(Keyspace keys) noexcept nogil:
    """Cut the TTL short under its own dots. That hides concurrent updates too, and loses to a concurrent PERSIST."""
    # Every clock is past this time.
    cdef int64_t deadline = max(keys.clock.now_ms() - <int64_t>keys.clock.max_drift_ms, <int64_t>1)
    cdef TtlWrite first = TtlWrite(head_ttl_dot(&keys.head), 0, 0)
    if keys.head.ttl_count > 1:
        first = keys.head.ttls[<int>(keys.head.ttls[0].deadline == 0)]
    if first.condition == TTL_EVICTED:
        deadline = min(deadline, first.deadline)
    cdef int status = put_bounded_expiry(&keys.delta, deadline, TTL_EVICTED) or put_dot(&keys.delta, first.dot)
    if dot_compare(first.dot, head_ttl_dot(&keys.head)) == 0:
        return status
    # The newest write has a condition, so a PERSIST before it still counts.
    status = status or put_bounded_expiry(&keys.delta, deadline, TTL_EVICTED | IF_SET)
    return status or put_dot(&keys.delta, keys.head.expiry_dot)


cdef int put_eviction(Keyspace keys) noexcept nogil:
    # A concurrent update would survive as a part of the key. Other strings are only written whole, and may survive.
    cdef bint has_parts = takes_updates(keys) and not shows_siblings(&keys.head)
    cdef bint wins = has_parts and not keys.absent and keys.evictions_win(keys.loaded_key())
    cdef uint32_t volatile_databases = keys.evicting_databases & keys.volatile_databases
    cdef int status = _begin_update(keys, wins) or put_seen(&keys.delta, NULL, 0)
    if wins:
        status = status or put_register(&keys.delta, REGISTER_TOMBSTONE, keys.head.dot, empty_slice())
        status = status or put_resets(keys, True)
    elif keys.absent:
        status = status or put_removals(keys, Kind.KIND_NONE)
    elif takes_updates(keys) and head_deadline(&keys.head) and keys.is_shared_in(volatile_databases, keys.loaded_key()):
        status = status or _put_early_expiry(keys)
    elif status == Status.OK:
        if head_deadline(&keys.head) and not takes_updates(keys):
            # No concurrent update can need this TTL, and it would keep the tombstone until its time.
            status = put_deadline_over(&keys.delta, head_ttl_dot(&keys.head))
        if keys.head.has_register and not keys.head.tombstone:
            status |= put_register_end(&keys.delta, &keys.head)
        status = status or put_resets(keys)
    status = status or delta_end(keys)
    return status if status < 0 else 1


# ---- running totals ----


cdef int sum_checked(int64_t a, int64_t b, int64_t* result) noexcept nogil:
    if (b > 0 and a > INT64_MAX - b) or (b < 0 and a < INT64_MIN - b):
        return Status.ERR_OVERFLOW
    result[0] = a + b
    return Status.OK


cdef int next_total(Keyspace keys, const Row* rows, size_t size, int64_t amount, Total* total) noexcept nogil:
    cdef const Row* row = rows_find(rows, size, keys.own_origin)
    total[0] = Total(amount, 0, restart_of(keys, row, rows + size))
    if row == NULL or total.anew:
        return Status.OK
    total.whole, total.fraction = <int64_t>(<uint64_t>row.total + <uint64_t>amount), row.fraction
    return sum_checked(<int64_t>(<uint64_t>row.total - <uint64_t>row.floor_total), amount, &amount)


cdef int restart_of(Keyspace keys, const Row* row, const Row* end) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef size_t count = total_count(row, end) if row != NULL and (row.counter or row.floor) else 0
    if count and row_live(row) and not keys.absent:
        # Each lifetime has its own total.
        return SPARING_RESTART if leaves_lifetime(head, Dot(row.origin, row.counter)) else NO_RESTART
    # A total of this origin may be hidden.
    if head.lifetime.first_ended or hides_expired_content(keys) or (count > 1 and not keys.absent):
        return SPARING_RESTART
    return FULL_RESTART if count or begins_anew_in(keys, keys.placement.leaf(keys.loaded_key())) else NO_RESTART


cdef bint begins_anew_in(Keyspace keys, size_t leaf) noexcept nogil:
    # Collection, or a purge, may have left it out here, and others may have it still. Collection goes by the
    # horizon even where the leaf isn't filled any more: what this store itself has counted there it had.
    return vector_get(&keys.horizon.top, keys.own_origin) != 0 or leaf_set_has(&keys.left, leaf)


cdef int delta_begin_total(Keyspace keys, bint anew) noexcept nogil:
    if anew:
        # The timestamp below the change's own must be nobody's: a reset of an increment there has the same floor.
        keys.clock.tick()
    return delta_begin(keys)


cdef int _put_start_floor(Keyspace keys, int64_t zero, int anew) noexcept nogil:
    cdef Row start
    memset(&start, 0, sizeof(Row))
    start.origin, start.counter, start.total = keys.own_origin, keys.clock.last - 1, zero
    return put_floor_list(&keys.delta, &start, anew != NO_RESTART, anew == SPARING_RESTART)


cdef int put_string_total(Keyspace keys, Total total) noexcept nogil:
    cdef int status = delta_begin_total(keys, total.anew) or put_removals(keys, Kind.KIND_STRING)
    if total.anew == SPARING_RESTART:   # first, or the total would replace the one that it spares
        status = status or put_surplus_total(keys, Kind.KIND_STRING, empty_slice())
        status = status or put_u8(&keys.delta, PART_FLOORS) or _put_start_floor(keys, 0, total.anew)
    status = status or put_counter(&keys.delta, total.whole, total.fraction)
    if total.anew == FULL_RESTART:
        status = status or put_u8(&keys.delta, PART_FLOORS) or _put_start_floor(keys, 0, total.anew)
    return status or delta_end(keys)


cdef int put_element_total(
    Keyspace keys, int kind, Slice name, int64_t total, int anew, int64_t zero, uint64_t fraction=0,
    const Dot* guard=NULL,
) noexcept nogil:
    cdef uint8_t flags = ELEMENT_TOTAL | (ELEMENT_FRACTION if fraction else 0)
    cdef int failed = put_u8(&keys.delta, PART_ELEMENT) | put_u8(&keys.delta, <uint8_t>kind)
    failed |= put_slice(&keys.delta, name) | put_u8(&keys.delta, flags) | put_u64(&keys.delta, <uint64_t>total)
    if fraction:
        failed |= put_u64(&keys.delta, fraction & ~DECIMAL_ROW)
    failed |= put_varint(&keys.delta, guard != NULL)
    if guard != NULL:
        failed |= put_dot(&keys.delta, guard[0])
    failed |= _put_start_floor(keys, zero, anew)
    return failed or (put_surplus_total(keys, kind, name) if head_count(&keys.head, Kind.KIND_HIDDEN) and anew else 0)
