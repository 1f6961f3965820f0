"""Plain registers, quickly: see fast_path.pxd."""

from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, memcpy

from everwrite.crdt.change cimport (
    CHANGE_HEAD, CHANGE_STAMPED, PART_COUNTER, PART_EXPIRY, PART_FLOORS, PART_LIFETIME, PART_REGISTER,
    REGISTER_TOMBSTONE, STAMP_ORDERED, STAMP_YIELDS, Change, Part, inlined_int, part_next, put_expiry,
)
from everwrite.crdt.clock cimport Dot, dot_compare, vector_covers, vector_raise
from everwrite.crdt.digest cimport digest_key, no_sum, plain_item
from everwrite.crdt.state cimport (
    ANEW_COUNTER_BYTES, KIND_BITS, KIND_MULTI, PLAIN_BYTES, PLAIN_COUNTER, PLAIN_COUNTER_BYTES, PLAIN_REGISTER,
    PLAIN_TOMBSTONE, ROLE_OPEN_RUN, ROLE_RUN, ROLE_TTL, SPACE_USER, YIELD_MARK, Sum, TtlEntry, head_count,
    head_deadline, head_decode, head_expired, head_is_plain, head_plain_value,
)
from everwrite.crdt.ttl.entries cimport (
    ENTRY_BYTES_MAX, REPLACES_OWN, get_ttl_entry, store_lifetime_start, store_ttl_entry, ttl_entry,
)
from everwrite.crdt.ttl.lifetimes cimport is_same_life
from everwrite.keys.changes.change_log cimport FRAME_CHANGES, GROUP_BYTES_LIMIT
from everwrite.keys.changes.key_changes cimport KEY_LIVE, KEY_OWN, KEY_WAS_LIVE, KeyChange
from everwrite.keys.delete_wins cimport YIELDING_MANIFEST_VERSION, stamp_basis
from everwrite.keys.deltas cimport begins_anew_in
from everwrite.keys.growth_guard cimport is_user_data
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport index_expiry
from everwrite.keys.ttl.lifetime_writes cimport may_share_lifetimes, shares_lifetimes
from everwrite.storage.memtable cimport Entry, memtable_prefetch_room, memtable_put_at
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_reserve, buffer_slice, empty_slice, get_u8, load_u64, put_bytes, reader_left,
    reader_of, slice_equal, slice_of, store_u64, store_varint,
)
from everwrite.util.fixed_point cimport fixed_t, parse_fixed
from everwrite.util.hashing cimport hash64
from everwrite.util.prefetch cimport prefetch_line
from everwrite.util.status cimport Status, fault_corrupt, fault_key, last_fault

cdef enum:
    SHORT_KEY = 255              # keys up to so many bytes are put together on the stack
    SHORT_VALUE = 4000           # longer ones gain nothing from it
    AWAITED = 256                # bytes of a value that are asked for ahead
    REGISTER_HEAD = 18           # tag, flags, dot
    COUNTER_PART = 9             # tag, total
    ANEW_PART = 26               # tag, one floor: origin, timestamp, total
    STAMP_BYTES = 9              # basis, no delete
    STAMPED_REGISTER = 9         # head flags: a register and rows
    STAMPED_BYTES = 43           # flags, dot, one row: origin, flags, context, basis
    STAMPED_ROW = 32             # row flags
    ORDERED_REGISTER = 10        # head flags: a ranked register and rows
    RANK_BYTES = 9               # of its rank, and no overwritten value
    ORDERED_STAMP = CHANGE_STAMPED | STAMP_YIELDS | STAMP_ORDERED
    WITH_RECORD = 16             # head flag
    RECORD_MARK = 255
    RECORD_BYTES_MAX = 3 + 2 * ENTRY_BYTES_MAX


cdef struct Update:
    Dot dot
    Slice head                   # the new one
    Slice part, value, tail      # the change's parts, in three pieces
    Sum item                     # `head_item` of the new head
    int64_t deadline


cdef inline uint8_t* _put_piece(uint8_t* at, Slice piece) noexcept nogil:
    if piece.size:      # memcpy takes no NULL, not even for no bytes
        memcpy(at, piece.data, piece.size)
    return at + piece.size


cdef inline uint8_t* _put_dot(uint8_t* at, Dot dot) noexcept nogil:
    store_u64(at, dot.origin)
    store_u64(at + 8, dot.timestamp)
    return at + 16


cdef bint _take_record(Slice* stored, Plain* plain) noexcept nogil:
    """Read a record with a TTL, a counter's run, or both. The head's other fields then have their usual offsets."""
    cdef bint counts = stored.data[0] == PLAIN_COUNTER | WITH_RECORD
    cdef size_t start = 1 if counts else PLAIN_BYTES
    cdef Reader r = Reader(stored.data + start, stored.data + stored.size, False)
    cdef TtlEntry entry
    if not (counts or stored.data[0] == PLAIN_REGISTER | WITH_RECORD) or stored.size <= PLAIN_BYTES:
        return False
    cdef Dot register = Dot(0, 0) if counts else Dot(load_u64(stored.data + 1), load_u64(stored.data + 9))
    cdef int _i, count = get_u8(&r) if get_u8(&r) == RECORD_MARK else 0
    entry.dot, plain.ttl.dot, plain.run.dot = register, Dot(0, 0), Dot(0, 0)
    for _i in range(count if count <= 1 + counts else 0):
        get_ttl_entry(&r, &entry, entry.dot)
        if entry.role == ROLE_TTL and entry.since == 0 and entry.until < INT64_MAX:
            plain.ttl = entry
        elif entry.role in (ROLE_RUN, ROLE_OPEN_RUN):
            plain.run = entry
    if get_u8(&r) or r.failed or not 0 < count == (plain.ttl.dot.timestamp != 0) + (plain.run.dot.timestamp != 0):
        return False
    plain.record = slice_of(stored.data + start, r.at - stored.data - start)
    plain.deadline = plain.ttl.until if plain.ttl.dot.timestamp else 0
    stored[0] = slice_of(stored.data + plain.record.size, stored.size - plain.record.size)
    if not counts:
        return dot_compare(plain.ttl.dot, register) == 0 and is_same_life(plain.ttl.life, register)
    if count == 2:
        return plain.run.dot.origin == plain.ttl.dot.origin and is_same_life(plain.run.life, plain.ttl.life)
    return plain.deadline or plain.run.until == 0


cdef Slice _store_record(uint8_t* room, const TtlEntry* first, const TtlEntry* second, Dot register) noexcept nogil:
    """`second` may be NULL."""
    room[0], room[1] = RECORD_MARK, 1 + (second != NULL)
    cdef uint8_t* end = store_ttl_entry(room + 2, first, register)
    end = end if second == NULL else store_ttl_entry(end, second, first.dot)
    end[0] = 0
    return slice_of(room, end + 1 - room)


cdef Slice _store_part(uint8_t* room, int actions, const TtlEntry* entry, uint64_t stable) noexcept nogil:
    """As `put_lifetime_part`, for one entry."""
    cdef uint8_t* length = store_lifetime_start(room, actions, entry.dot, stable)
    cdef uint8_t* end = store_ttl_entry(length + 1, entry, entry.dot)
    length[0], end[0] = <uint8_t>(end - length - 1), 0
    return slice_of(room, end + 1 - room)


cdef inline bint _is_due(Keyspace keys, int64_t deadline, int64_t now_ms) noexcept nogil:
    return 0 < deadline <= max(now_ms, keys.tally.next_ms)


cdef int get_quick(Keyspace keys, Slice key, uint64_t key_hash, Slice* value) noexcept nogil:
    return get_short(keys, key, key_hash, True, value)


cdef int get_short(Keyspace keys, Slice key, uint64_t key_hash, bint cached_only, Slice* value) noexcept nogil:
    cdef uint8_t room[SHORT_KEY + 1]
    cdef Slice name = slice_of(room, key.size + 1)
    cdef Slice stored
    cdef Entry* e
    cdef Plain plain
    cdef int found
    if keys.errors.failed:
        return Status.ERR_FAILED
    if key.size > SHORT_KEY:
        return Status.WOULD_BLOCK
    room[0] = <uint8_t>SPACE_USER
    memcpy(&room[1], key.data, key.size)
    keys.lsm.set_cached_only(cached_only)
    found = keys.lsm.find(
        name, key_hash if key_hash else hash64(name, keys.lsm.seed), 0, &e, &keys.pin, &stored
    )
    keys.lsm.set_cached_only(False)
    if found <= 0:
        return found
    if head_is_plain(stored):
        value[0] = head_plain_value(stored)
        return 1
    value[0] = stored
    if stored.size and stored.data[0] == PLAIN_REGISTER | WITH_RECORD and _take_record(value, &plain):
        value[0] = head_plain_value(value[0])
        return plain.deadline > keys.clock.now_ms()
    if head_decode(&keys.head, stored) != Status.OK:
        return fault_corrupt(b"key state", 0, b"the head of a key can't be decoded")
    if head_deadline(&keys.head) and head_expired(&keys.head, keys.clock.now_ms()):
        return 0
    if keys.head.collection_count and (
        keys.head.field_deadline or head_count(&keys.head, KIND_BITS)
        or (keys.has_policies and head_count(&keys.head, KIND_MULTI))
    ):
        return Status.WOULD_BLOCK
    found = keys.show_string(&keys.head, value)
    return fault_key(found, key) if found < 0 else found


cdef int _find_plain(
    Keyspace keys, Plain* plain, uint8_t* room, Slice key, uint64_t key_hash, uint64_t origin
) noexcept nogil:
    """Fill in what stands there. 1; WOULD_BLOCK: it isn't plain, that origin's, in memory, and to be written."""
    cdef Slice stored
    cdef int found, row_flags
    if keys.errors.failed or keys.errors.refused or key.size > SHORT_KEY or keys.delete_wins(key):
        return Status.WOULD_BLOCK
    room[0] = <uint8_t>SPACE_USER
    memcpy(&room[1], key.data, key.size)
    plain.name = slice_of(room, key.size + 1)
    plain.key_hash = key_hash if key_hash else hash64(plain.name, keys.lsm.seed)
    plain.place = digest_key(plain.name)
    plain.leaf = keys.leaf_to_write(plain.name, plain.place)
    prefetch_line(&keys.leaves[plain.leaf])
    if not keys.lsm.is_hot():
        memtable_prefetch_room(keys.lsm.active, plain.key_hash)
    keys.lsm.set_cached_only(True)
    keys.lsm.set_overwriting(True)
    found = keys.lsm.find(plain.name, plain.key_hash, plain.place.first, &plain.entry, &keys.pin, &stored)
    keys.lsm.set_overwriting(False)
    keys.lsm.set_cached_only(False)
    plain.form = plain.total = plain.anew = plain.basis = plain.context = plain.deadline = plain.record.size = 0
    plain.dot = plain.ttl.dot = plain.run.dot = Dot(0, 0)
    if found < 0 or keys.lsm.cache.attempt.missed:
        return Status.WOULD_BLOCK
    if found == 0:
        return 1
    if stored.size < PLAIN_BYTES:
        return Status.WOULD_BLOCK
    cdef const uint8_t* start = stored.data
    plain.form = start[0] & ~WITH_RECORD
    if start[0] & WITH_RECORD and not (
        _take_record(&stored, plain) and stored.size >= PLAIN_BYTES
        and (plain.ttl.dot.origin or plain.run.dot.origin) == origin
    ):
        return Status.WOULD_BLOCK
    if plain.form == STAMPED_REGISTER:
        # One row, which repeats the register's dot.
        if (
            stored.size < STAMPED_BYTES or stored.data[17] != 1 or stored.data[26] != STAMPED_ROW
            or memcmp(stored.data + 1, stored.data + 18, 8) != 0 or memcmp(stored.data + 9, stored.data + 27, 8) != 0
        ):
            return Status.WOULD_BLOCK
        plain.form, plain.basis = PLAIN_REGISTER, load_u64(stored.data + 35)
    if plain.form == PLAIN_COUNTER:
        row_flags = stored.data[10] & ~STAMPED_ROW
        if stored.data[10] & STAMPED_ROW:
            stored.size -= 8
            plain.basis = load_u64(stored.data + stored.size)
        # One row that has nothing but a counter, and perhaps the floor that it began anew with.
        if stored.size < PLAIN_COUNTER_BYTES or stored.data[1] != 1:
            return Status.WOULD_BLOCK
        if stored.size == ANEW_COUNTER_BYTES and row_flags == 3 and load_u64(stored.data + 43) == 0:
            plain.anew = load_u64(stored.data + 35)
            if plain.anew >= load_u64(stored.data + 19):
                return Status.WOULD_BLOCK
        elif stored.size != PLAIN_COUNTER_BYTES or row_flags != 1:
            return Status.WOULD_BLOCK
        plain.dot = Dot(load_u64(stored.data + 2), load_u64(stored.data + 19))
        plain.context, plain.total = load_u64(stored.data + 11), <int64_t>load_u64(stored.data + 27)
        if plain.context != max(plain.dot.timestamp, plain.ttl.dot.timestamp):
            return Status.WOULD_BLOCK
    elif plain.form == PLAIN_REGISTER or plain.form == PLAIN_TOMBSTONE:
        plain.dot = Dot(load_u64(start + 1), load_u64(start + 9))
        plain.context = plain.dot.timestamp
    else:
        return Status.WOULD_BLOCK
    return 1 if plain.dot.origin == origin and plain.basis < YIELD_MARK else Status.WOULD_BLOCK


cdef int set_quick(Keyspace keys, Slice key, uint64_t key_hash, Slice value) noexcept nogil:
    return _set_plain(keys, key, key_hash, value, 0, False)


cdef int set_plain(
    Keyspace keys, Slice key, uint64_t key_hash, Slice value, int64_t deadline_ms, bint if_absent
) noexcept nogil:
    return _set_plain(keys, key, key_hash, value, deadline_ms, if_absent)


cdef inline inlined_int _set_plain(
    Keyspace keys, Slice key, uint64_t key_hash, Slice value, int64_t deadline_ms, bint if_absent
) noexcept nogil:
    cdef uint8_t room[SHORT_KEY + 1]
    cdef Plain plain
    cdef int status = Status.WOULD_BLOCK
    cdef size_t i
    cdef fixed_t number
    cdef bint yields = keys.yields_in(key)
    if value.size <= SHORT_VALUE and not keys.keeps_siblings(key):
        # It arrives while the key is looked for.
        for i in range(0, min(value.size, <size_t>AWAITED), 64):
            prefetch_line(value.data + i)
        status = _find_plain(keys, &plain, room, key, key_hash, keys.own_origin)
    if status != 1 or plain.form == PLAIN_COUNTER or ((if_absent or yields) and plain.form):
        return Status.WOULD_BLOCK
    if deadline_ms or plain.deadline:
        if yields or keys.evictions_win(key) or not keys.writes_lifetimes:
            return Status.WOULD_BLOCK
        return _set_with_ttl(keys, &plain, value, deadline_ms)
    if yields:
        plain.basis = stamp_basis(keys, plain.name, True) | YIELD_MARK
    # A number takes increments, so it needs a stamp. Other values may survive an eviction.
    elif keys.evictions_win(key) and (plain.basis or parse_fixed(value, &number)):
        _stamp_plain(keys, &plain)
    elif plain.basis:
        return Status.WOULD_BLOCK
    return _write_register(keys, &plain, _next_dot(keys), value, False, empty_slice(), empty_slice(), 0)


cdef int delete_quick(Keyspace keys, Slice key, uint64_t key_hash) noexcept nogil:
    cdef uint8_t room[SHORT_KEY + 1]
    cdef Plain plain
    if keys.yields_in(key) or _find_plain(keys, &plain, room, key, key_hash, keys.own_origin) != 1:
        return Status.WOULD_BLOCK
    if plain.form == PLAIN_COUNTER or plain.basis or plain.deadline:
        return Status.WOULD_BLOCK
    if plain.form != PLAIN_REGISTER:
        return 0
    return _write_register(keys, &plain, _next_dot(keys), empty_slice(), True, empty_slice(), empty_slice(), 0)


cdef int join_quick(Keyspace keys, const Change* change, uint64_t key_hash) noexcept nogil:
    cdef uint8_t room[SHORT_KEY + 1]
    cdef Slice key = slice_of(change.key.data + 1, change.key.size - 1)
    cdef Reader r = reader_of(change.parts)
    cdef Plain plain
    cdef Part part
    cdef bint yields = change.stamp == ORDERED_STAMP and 0 < change.basis <= change.dot.timestamp
    if (
        change.flags or change.key.data[0] != SPACE_USER or change.previous >= change.dot.timestamp
        or change.dot.origin == keys.own_origin or part_next(&r, &part) != 1
        or part.tag != PART_REGISTER or part.value.size > SHORT_VALUE or change.deleted.timestamp
        or not (part.flags == 0 or (part.flags == REGISTER_TOMBSTONE and part.value.size == 0 and not change.basis))
        or (change.stamp > CHANGE_STAMPED and not yields)
        or vector_covers(&keys.horizon.top, change.dot.origin, change.dot.timestamp)
    ):
        return Status.WOULD_BLOCK
    if (
        _find_plain(keys, &plain, room, key, key_hash, change.dot.origin) != 1 or plain.form == PLAIN_COUNTER
        or plain.dot.timestamp != change.previous or dot_compare(plain.dot, part.over) != 0 or (yields and plain.form)
    ):
        return Status.WOULD_BLOCK
    if reader_left(&r) or plain.deadline:
        if change.stamp or part.flags:
            return Status.WOULD_BLOCK
        return _join_with_ttl(keys, &plain, change.dot, part.value, r)
    plain.basis = change.basis | (YIELD_MARK if yields else 0)
    return _write_register(keys, &plain, change.dot, part.value, part.flags != 0, empty_slice(), empty_slice(), 0)


cdef inline bint _may_replace_ttl(Keyspace keys, const Plain* plain, int64_t deadline) noexcept nogil:
    cdef int64_t now_ms = keys.clock.now_ms()
    if plain.basis or _is_due(keys, plain.deadline, now_ms) or _is_due(keys, deadline, now_ms):
        return False
    return 0 < deadline < INT64_MAX and deadline != plain.deadline  # with the same deadline a SET keeps the TTL


cdef inline Slice _record_of_set(uint8_t* room, TtlEntry* ttl, Dot dot, int64_t deadline) noexcept nogil:
    ttl[0] = ttl_entry(ROLE_TTL, dot, dot)
    ttl.until = deadline
    return _store_record(room, ttl, NULL, dot)


cdef int _set_with_ttl(Keyspace keys, Plain* plain, Slice value, int64_t deadline) noexcept nogil:
    """As `_plan_birth`."""
    cdef uint8_t room[RECORD_BYTES_MAX]
    cdef uint8_t part[RECORD_BYTES_MAX]
    cdef TtlEntry ttl
    if not _may_replace_ttl(keys, plain, deadline):
        return Status.WOULD_BLOCK
    cdef Slice record = _record_of_set(room, &ttl, _next_dot(keys), deadline)
    cdef Slice lifetime = _store_part(part, REPLACES_OWN, &ttl, stamp_basis(keys, plain.name, False))
    keys.delta.size = 0
    if put_expiry(&keys.delta, deadline) or put_bytes(&keys.delta, lifetime.data, lifetime.size):
        return Status.ERR_MEMORY
    return _write_register(keys, plain, ttl.dot, value, False, record, buffer_slice(&keys.delta), deadline)


cdef int _join_with_ttl(Keyspace keys, Plain* plain, Dot dot, Slice value, Reader r) noexcept nogil:
    """`r`: the parts behind the register, if they are those of `_set_with_ttl`."""
    cdef uint8_t room[RECORD_BYTES_MAX]
    cdef Slice tail = slice_of(r.at, reader_left(&r))
    cdef Part expiry, part
    cdef TtlEntry ttl
    if part_next(&r, &expiry) != 1 or expiry.tag != PART_EXPIRY or part_next(&r, &part) != 1 or reader_left(&r):
        return Status.WOULD_BLOCK
    if part.tag != PART_LIFETIME or part.flags != REPLACES_OWN or part.dot_count:
        return Status.WOULD_BLOCK
    cdef Slice record = _record_of_set(room, &ttl, dot, expiry.deadline)
    if not (slice_equal(part.value, slice_of(room + 2, record.size - 3)) and _may_replace_ttl(keys, plain, ttl.until)):
        return Status.WOULD_BLOCK
    return _write_register(keys, plain, dot, value, False, record, tail, ttl.until)


cdef inline bint _may_extend_run(Keyspace keys, const Plain* plain) noexcept nogil:
    """As `_plan_run` would, of a counter that other stores write too."""
    cdef const TtlEntry* run = &plain.run
    if dot_compare(run.dot, plain.dot) or run.role != ROLE_RUN:
        return False
    return plain.deadline or not vector_covers(keys.horizon.of_entry(plain.name), run.life.origin, run.life.timestamp)


cdef int increment_quick(Keyspace keys, Slice key, int64_t amount, int64_t* result) noexcept nogil:
    cdef uint8_t room[SHORT_KEY + 1]
    cdef uint8_t stored[RECORD_BYTES_MAX + ANEW_COUNTER_BYTES + 8]
    cdef uint8_t part[COUNTER_PART + ANEW_PART]
    cdef size_t head_size = PLAIN_COUNTER_BYTES
    cdef size_t part_size = COUNTER_PART
    cdef Plain plain
    cdef uint8_t lifetime[RECORD_BYTES_MAX]
    cdef Slice tail = empty_slice()
    cdef Dot dot
    if keys.yields_in(key) or _find_plain(keys, &plain, room, key, 0, keys.own_origin) != 1:
        return Status.WOULD_BLOCK
    if plain.form not in (PLAIN_COUNTER, 0):
        return Status.WOULD_BLOCK
    if plain.deadline and _is_due(keys, plain.deadline, keys.clock.now_ms()):
        return Status.WOULD_BLOCK
    cdef bint extends = plain.record.size and shares_lifetimes(keys, key)
    if extends and not _may_extend_run(keys, &plain):
        return Status.WOULD_BLOCK
    if (amount > 0 and plain.total > INT64_MAX - amount) or (amount < 0 and plain.total < INT64_MIN - amount):
        return Status.WOULD_BLOCK
    if keys.evictions_win(key):
        _stamp_plain(keys, &plain)
    elif plain.basis:
        return Status.WOULD_BLOCK
    result[0] = plain.total + amount
    dot.origin = keys.own_origin
    if plain.form == 0 and begins_anew_in(keys, plain.leaf):
        # As `delta_begin_total`.
        keys.clock.tick()
        part_size += ANEW_PART
    dot.timestamp = keys.clock.tick()
    if _is_due(keys, plain.deadline, dot.timestamp >> 16):
        return Status.WOULD_BLOCK   # the clock is ahead, or has just passed the expiry
    if plain.form == 0 and may_share_lifetimes(keys, key):
        # As `_plan_birth`.
        plain.run = ttl_entry(ROLE_RUN if shares_lifetimes(keys, key) else ROLE_OPEN_RUN, dot, dot)
        plain.record = _store_record(&stored[1], &plain.run, NULL, Dot(0, 0))
        tail = _store_part(lifetime, REPLACES_OWN, &plain.run, stamp_basis(keys, plain.name, False))
    elif extends:
        plain.run.dot, plain.run.until, plain.run.slot = dot, plain.deadline, 0
        if plain.deadline:
            plain.run.upto = 0
            plain.record = _store_record(&stored[1], &plain.ttl, &plain.run, Dot(0, 0))
        else:
            plain.record = _store_record(&stored[1], &plain.run, NULL, Dot(0, 0))
        tail = _store_part(lifetime, 0, &plain.run, 0)
    else:
        _put_piece(&stored[1], plain.record)
    stored[0] = PLAIN_COUNTER | WITH_RECORD * (plain.record.size != 0)
    cdef uint8_t* head = &stored[plain.record.size]     # so that its row has the usual offsets
    if part_size > COUNTER_PART:
        plain.anew = dot.timestamp - 1
        part[COUNTER_PART], part[COUNTER_PART + 1] = PART_FLOORS, 1
        store_u64(_put_dot(&part[COUNTER_PART + 2], Dot(dot.origin, plain.anew)), 0)
    head[1] = 1
    store_u64(&head[2], dot.origin)
    head[10] = 3 if plain.anew else 1
    store_u64(&head[11], dot.timestamp)
    store_u64(&head[19], dot.timestamp)
    store_u64(&head[27], <uint64_t>result[0])
    if plain.anew:
        store_u64(&head[35], plain.anew)
        store_u64(&head[43], 0)
        head_size = ANEW_COUNTER_BYTES
    if plain.basis:
        plain.basis = min(plain.basis, dot.timestamp)
        head[10] |= STAMPED_ROW
        store_u64(&head[head_size], plain.basis)
        head_size += 8
    part[0] = <uint8_t>PART_COUNTER
    store_u64(&part[1], <uint64_t>result[0])
    cdef Update update = Update(
        dot, slice_of(stored, plain.record.size + head_size), slice_of(part, part_size), empty_slice(),
        tail, plain_item(dot, result, plain.ttl.dot, plain.deadline, plain.place), plain.deadline,
    )
    return _write_plain(keys, &plain, &update)


cdef inline void _stamp_plain(Keyspace keys, Plain* plain) noexcept nogil:
    plain.basis = plain.basis or min(keys.policies_since, plain.dot.timestamp)  # as `stamp_delta`
    plain.basis = max(plain.basis, stamp_basis(keys, plain.name, plain.form == 0))


cdef inline Dot _next_dot(Keyspace keys) noexcept nogil:
    return Dot(keys.own_origin, keys.clock.tick())


cdef inline inlined_int _write_register(
    Keyspace keys, Plain* plain, Dot dot, Slice value, bint tombstone, Slice record, Slice tail, int64_t deadline
) noexcept nogil:
    """The last three belong to a TTL: the head's record, and the parts behind the register."""
    cdef uint8_t head[STAMPED_BYTES + RECORD_BYTES_MAX + SHORT_VALUE]
    cdef size_t head_size = PLAIN_BYTES
    cdef uint64_t mark = plain.basis & YIELD_MARK
    cdef uint8_t part[REGISTER_HEAD + 3]
    head[0] = <uint8_t>(PLAIN_TOMBSTONE if tombstone else PLAIN_REGISTER)
    _put_dot(&head[1], dot)
    if plain.basis:
        plain.basis = min(plain.basis ^ mark, dot.timestamp) | mark
        head[0] = ORDERED_REGISTER if mark else STAMPED_REGISTER
        if mark:
            store_u64(&head[head_size], plain.basis)
            head[head_size + 8] = 0
            head_size += RANK_BYTES
        head[head_size], head[head_size + 9] = 1, STAMPED_ROW
        store_u64(&head[head_size + 1], dot.origin)
        store_u64(&head[head_size + 10], dot.timestamp)
        store_u64(&head[head_size + 18], plain.basis)
        head_size += STAMPED_BYTES - PLAIN_BYTES
    elif record.size:
        head[0] |= WITH_RECORD
        head_size = _put_piece(&head[head_size], record) - head
    _put_piece(&head[head_size], value)
    part[0] = <uint8_t>PART_REGISTER
    part[1] = <uint8_t>(REGISTER_TOMBSTONE if tombstone else 0)
    cdef size_t part_size = REGISTER_HEAD + store_varint(_put_dot(&part[2], plain.dot), value.size)
    cdef Update update = Update(
        dot, slice_of(head, head_size + value.size), slice_of(part, part_size), value, tail,
        no_sum() if tombstone else plain_item(dot, NULL, dot, deadline, plain.place), deadline,
    )
    return _write_plain(keys, plain, &update)


# What delta_begin, a part, merge_change and add_change come to: 1 or an error.
cdef inline inlined_int _write_plain(Keyspace keys, Plain* plain, const Update* update) noexcept nogil:
    cdef Buffer* group = &keys.log.group
    cdef Dot dot = update.dot
    cdef size_t size = CHANGE_HEAD + (1 if plain.name.size < 0x80 else 2) + plain.name.size
    size += update.part.size + update.value.size + update.tail.size
    cdef bint live = update.head.data[0] != PLAIN_TOMBSTONE
    cdef bint live_before = plain.form != 0 and plain.form != PLAIN_TOMBSTONE
    cdef Slice key = slice_of(plain.name.data + 1, plain.name.size - 1)
    cdef uint64_t created
    cdef uint8_t* at
    cdef int status
    if plain.basis:
        size += STAMP_BYTES
    # What other stores could not take in one batch must not get into the log.
    if group.size + keys.log.borrowed_bytes + size > GROUP_BYTES_LIMIT:
        last_fault().offset = GROUP_BYTES_LIMIT     # as in `delta_end`
        return fault_key(Status.ERR_TOO_LARGE, plain.name)
    # What can fail comes first.
    if buffer_reserve(group, size + 8) < 0:
        return Status.ERR_MEMORY
    if (
        keys.log.guard.watches_local(keys.log.wal.end + group.size + size)
        and live and dot.origin == keys.own_origin and is_user_data(plain.name)
        and (status := keys.log.guard.admit_growth(group.size + size, False))
    ):
        return status
    status = keys.log.reserve(size)
    if status < 0:
        return status
    status = memtable_put_at(keys.lsm.active, plain.entry, plain.key_hash, plain.name, update.head)
    if status < 0:
        return status
    keys.lsm.bytes_put += plain.name.size + update.head.size
    if update.tail.size or plain.basis & YIELD_MARK:
        keys.lsm.format_version = max(keys.lsm.format_version, <int>YIELDING_MANIFEST_VERSION)
    if update.deadline != plain.deadline:
        created = 0 if live_before or dot.origin != keys.own_origin else dot.timestamp
        if (status := index_expiry(keys, key, plain.deadline, update.deadline, created)) < 0:
            return keys.errors.fail(status)
    # The group: the frame's kind, then the length and the bytes of each change.
    at = group.data + group.size
    if group.size == 0:
        at[0] = <uint8_t>FRAME_CHANGES
        at += 1
    at += store_varint(at, size)
    at[0] = ORDERED_STAMP if plain.basis & YIELD_MARK else <int>CHANGE_STAMPED if plain.basis else 0
    at = _put_dot(at + 1, dot)
    store_u64(at, plain.context)
    at = _put_piece(at + 8 + store_varint(at + 8, plain.name.size), plain.name)
    if plain.basis:
        store_u64(at, plain.basis & ~YIELD_MARK)
        at[8] = 0
        at += STAMP_BYTES
    group.size = _put_piece(_put_piece(_put_piece(at, update.part), update.value), update.tail) - group.data

    cdef const int64_t* total = &plain.total if plain.form == PLAIN_COUNTER else NULL
    cdef Sum before = plain_item(plain.dot, NULL, plain.dot, 0, plain.place) if live_before else no_sum()
    if total != NULL or plain.deadline:     # apart, so that the compiler inlines the common case
        before = plain_item(plain.dot, total, plain.ttl.dot, plain.deadline, plain.place)
    keys.replace_head(key, plain.leaf, before, update.item, <int>live - <int>live_before)
    keys.user_change_count += 1
    if keys.changes.consumers != NULL:
        _record_plain(keys, key, update, KEY_LIVE * live | KEY_WAS_LIVE * live_before)
    if dot.origin == keys.own_origin:
        keys.local_changes += 1
    else:
        keys.applied_changes += 1
    if vector_raise(&keys.applied, dot.origin, dot.timestamp) < 0:
        return keys.errors.fail(Status.ERR_MEMORY)
    if not keys.log.grouping:
        status = keys.log.append_group()
    return status if status < 0 else 1


cdef void _record_plain(Keyspace keys, Slice key, const Update* update, uint32_t flags) noexcept nogil:
    flags |= KEY_OWN * (update.dot.origin == keys.own_origin)
    cdef KeyChange record = KeyChange(
        keys.log.wal.end, update.dot.timestamp, update.deadline, 0, 0, update.value.size, 0, flags
    )
    keys.changes.append(key, &record)
