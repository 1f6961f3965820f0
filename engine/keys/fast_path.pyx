"""Plain registers, quickly: see fast_path.pxd."""

from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, memcpy

from everwrite.crdt.change cimport (
    CHANGE_STAMPED, PART_COUNTER, PART_FLOORS, PART_REGISTER, REGISTER_TOMBSTONE, STAMP_ORDERED, STAMP_YIELDS, Change,
    Part, part_next,
)
from everwrite.crdt.clock cimport Dot, dot_compare, vector_covers, vector_raise
from everwrite.crdt.digest cimport DigestKey, counter_item, digest_key, no_sum, register_item
from everwrite.crdt.state cimport (
    ANEW_COUNTER_BYTES, KIND_BITS, KIND_MULTI, PLAIN_BYTES, PLAIN_COUNTER, PLAIN_COUNTER_BYTES, PLAIN_REGISTER,
    PLAIN_TOMBSTONE, SPACE_USER, YIELD_MARK, Sum, head_count, head_deadline, head_decode, head_expired, head_is_plain,
    head_plain_value,
)
from everwrite.keys.changes.change_log cimport FRAME_CHANGES, GROUP_BYTES_LIMIT
from everwrite.keys.changes.key_changes cimport KEY_LIVE, KEY_OWN, KEY_WAS_LIVE, KeyChange
from everwrite.keys.delete_wins cimport YIELDING_MANIFEST_VERSION, stamp_basis
from everwrite.keys.deltas cimport begins_anew_in
from everwrite.keys.growth_guard cimport is_user_data
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.lifetime_writes cimport shares_lifetimes
from everwrite.storage.memtable cimport Entry, memtable_prefetch_room, memtable_put_at
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_reserve, load_u64, reader_left, reader_of, slice_of, store_u64,
)
from everwrite.util.fixed_point cimport fixed_t, parse_fixed
from everwrite.util.hashing cimport hash64
from everwrite.util.prefetch cimport prefetch_line
from everwrite.util.status cimport Status, fault_corrupt, fault_key, last_fault

cdef enum:
    SHORT_KEY = 255              # keys up to so many bytes are put together on the stack
    SHORT_VALUE = 4000           # longer ones gain nothing from it
    AWAITED = 256                # bytes of a value that are asked for ahead
    CHANGE_HEAD = 25             # flags, dot, previous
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


cdef inline uint8_t* _put_varint(uint8_t* at, uint64_t value) noexcept nogil:
    while value >= 0x80:
        at[0] = <uint8_t>(value | 0x80)
        at += 1
        value >>= 7
    at[0] = <uint8_t>value
    return at + 1


cdef inline size_t _varint_size(uint64_t value) noexcept nogil:
    return 1 if value < 0x80 else (2 if value < 0x4000 else 3)


cdef inline uint8_t* _put_dot(uint8_t* at, Dot dot) noexcept nogil:
    store_u64(at, dot.origin)
    store_u64(at + 8, dot.timestamp)
    return at + 16


cdef int get_quick(Keyspace keys, Slice key, uint64_t key_hash, Slice* value) noexcept nogil:
    return get_short(keys, key, key_hash, True, value)


cdef int get_short(Keyspace keys, Slice key, uint64_t key_hash, bint cached_only, Slice* value) noexcept nogil:
    cdef uint8_t room[SHORT_KEY + 1]
    cdef Slice name = slice_of(room, key.size + 1)
    cdef Slice stored
    cdef Entry* e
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
    plain.form = 0
    plain.dot.origin = 0
    plain.dot.timestamp = 0
    plain.total = 0
    plain.anew = 0
    plain.basis = 0
    if found < 0 or keys.lsm.cache.attempt.missed:
        return Status.WOULD_BLOCK
    if found == 0:
        return 1
    if stored.size < PLAIN_BYTES:
        return Status.WOULD_BLOCK
    plain.form = stored.data[0]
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
        # One row that has nothing but a counter, as of its context, and perhaps the floor that it began anew with.
        if (
            stored.size < PLAIN_COUNTER_BYTES
            or stored.data[1] != 1
            or memcmp(stored.data + 11, stored.data + 19, 8) != 0
        ):
            return Status.WOULD_BLOCK
        if stored.size == ANEW_COUNTER_BYTES and row_flags == 3 and load_u64(stored.data + 43) == 0:
            plain.anew = load_u64(stored.data + 35)
            if plain.anew >= load_u64(stored.data + 19):
                return Status.WOULD_BLOCK
        elif stored.size != PLAIN_COUNTER_BYTES or row_flags != 1:
            return Status.WOULD_BLOCK
        plain.dot.origin = load_u64(stored.data + 2)
        plain.dot.timestamp = load_u64(stored.data + 19)
        plain.total = <int64_t>load_u64(stored.data + 27)
    elif plain.form == PLAIN_REGISTER or plain.form == PLAIN_TOMBSTONE:
        plain.dot.origin = load_u64(stored.data + 1)
        plain.dot.timestamp = load_u64(stored.data + 9)
    else:
        return Status.WOULD_BLOCK
    return 1 if plain.dot.origin == origin and plain.basis < YIELD_MARK else Status.WOULD_BLOCK


cdef int set_quick(Keyspace keys, Slice key, uint64_t key_hash, Slice value) noexcept nogil:
    return _set_plain(keys, key, key_hash, value, False)


cdef int set_absent_quick(Keyspace keys, Slice key, Slice value) noexcept nogil:
    return _set_plain(keys, key, 0, value, True)


cdef inline int _set_plain(Keyspace keys, Slice key, uint64_t key_hash, Slice value, bint if_absent) noexcept nogil:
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
    if yields:
        plain.basis = stamp_basis(keys, plain.name, True) | YIELD_MARK
    # A number takes increments, so it needs a stamp. Other values may survive an eviction.
    elif keys.evictions_win(key) and (plain.basis or parse_fixed(value, &number)):
        _stamp_plain(keys, &plain)
    elif plain.basis:
        return Status.WOULD_BLOCK
    return _write_register(keys, &plain, _next_dot(keys), value, False)


cdef int delete_quick(Keyspace keys, Slice key, uint64_t key_hash) noexcept nogil:
    cdef uint8_t room[SHORT_KEY + 1]
    cdef Plain plain
    if keys.yields_in(key) or _find_plain(keys, &plain, room, key, key_hash, keys.own_origin) != 1:
        return Status.WOULD_BLOCK
    if plain.form == PLAIN_COUNTER or plain.basis:
        return Status.WOULD_BLOCK
    if plain.form != PLAIN_REGISTER:
        return 0
    return _write_register(keys, &plain, _next_dot(keys), slice_of(NULL, 0), True)


cdef int join_quick(Keyspace keys, const Change* change, uint64_t key_hash) noexcept nogil:
    cdef uint8_t room[SHORT_KEY + 1]
    cdef Slice key = slice_of(change.key.data + 1, change.key.size - 1)
    cdef Reader r = reader_of(change.parts)
    cdef Plain plain
    cdef Part part
    cdef bint yields = change.stamp == ORDERED_STAMP and 0 < change.basis <= change.dot.timestamp
    if (
        change.flags or change.key.data[0] != SPACE_USER or change.previous >= change.dot.timestamp
        or change.dot.origin == keys.own_origin or part_next(&r, &part) != 1 or reader_left(&r)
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
    plain.basis = change.basis | (YIELD_MARK if yields else 0)
    return _write_register(keys, &plain, change.dot, part.value, part.flags == REGISTER_TOMBSTONE)


cdef int increment_quick(Keyspace keys, Slice key, int64_t amount, int64_t* result) noexcept nogil:
    cdef uint8_t room[SHORT_KEY + 1]
    cdef uint8_t head[ANEW_COUNTER_BYTES + 8]
    cdef uint8_t part[COUNTER_PART + ANEW_PART]
    cdef size_t head_size = PLAIN_COUNTER_BYTES
    cdef size_t part_size = COUNTER_PART
    cdef Plain plain
    cdef Dot dot
    if keys.yields_in(key) or _find_plain(keys, &plain, room, key, 0, keys.own_origin) != 1:
        return Status.WOULD_BLOCK
    if plain.form not in (PLAIN_COUNTER, 0) or (plain.form == 0 and shares_lifetimes(keys, key)):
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
    if part_size > COUNTER_PART:
        plain.anew = dot.timestamp - 1
        part[COUNTER_PART] = <uint8_t>PART_FLOORS
        part[COUNTER_PART + 1] = 1
        store_u64(&part[COUNTER_PART + 2], dot.origin)
        store_u64(&part[COUNTER_PART + 10], plain.anew)
        store_u64(&part[COUNTER_PART + 18], 0)
    head[0] = <uint8_t>PLAIN_COUNTER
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
    return _write_plain(
        keys, &plain, dot, slice_of(head, head_size), slice_of(part, part_size), slice_of(NULL, 0), True
    )


cdef inline void _stamp_plain(Keyspace keys, Plain* plain) noexcept nogil:
    plain.basis = plain.basis or min(keys.policies_since, plain.dot.timestamp)  # as `stamp_delta`
    plain.basis = max(plain.basis, stamp_basis(keys, plain.name, plain.form == 0))


cdef inline Dot _next_dot(Keyspace keys) noexcept nogil:
    return Dot(keys.own_origin, keys.clock.tick())


cdef int _write_register(Keyspace keys, Plain* plain, Dot dot, Slice value, bint tombstone) noexcept nogil:
    cdef uint8_t head[STAMPED_BYTES + RANK_BYTES + SHORT_VALUE]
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
            keys.lsm.format_version = max(keys.lsm.format_version, <int>YIELDING_MANIFEST_VERSION)
        head[head_size], head[head_size + 9] = 1, STAMPED_ROW
        store_u64(&head[head_size + 1], dot.origin)
        store_u64(&head[head_size + 10], dot.timestamp)
        store_u64(&head[head_size + 18], plain.basis)
        head_size += STAMPED_BYTES - PLAIN_BYTES
    if value.size:
        memcpy(&head[head_size], value.data, value.size)
    part[0] = <uint8_t>PART_REGISTER
    part[1] = <uint8_t>(REGISTER_TOMBSTONE if tombstone else 0)
    _put_varint(_put_dot(&part[2], plain.dot), value.size)
    return _write_plain(
        keys, plain,
        dot,
        slice_of(head, head_size + value.size),
        slice_of(part, REGISTER_HEAD + _varint_size(value.size)),
        value,
        not tombstone,
    )


# What delta_begin, a part, merge_change and add_change come to: 1 or an error.
cdef int _write_plain(
    Keyspace keys, Plain* plain, Dot dot, Slice head, Slice part, Slice value, bint live
) noexcept nogil:
    cdef Buffer* group = &keys.log.group
    cdef size_t size = CHANGE_HEAD + _varint_size(plain.name.size) + plain.name.size + part.size + value.size
    cdef bint live_before = plain.form != 0 and plain.form != PLAIN_TOMBSTONE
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
    status = memtable_put_at(keys.lsm.active, plain.entry, plain.key_hash, plain.name, head)
    if status < 0:
        return status
    keys.lsm.bytes_put += plain.name.size + head.size
    # The group: the frame's kind, then the length and the bytes of each change.
    at = group.data + group.size
    if group.size == 0:
        at[0] = <uint8_t>FRAME_CHANGES
        at += 1
    at = _put_varint(at, size)
    at[0] = ORDERED_STAMP if plain.basis & YIELD_MARK else <int>CHANGE_STAMPED if plain.basis else 0
    at = _put_dot(at + 1, dot)
    store_u64(at, plain.dot.timestamp)
    at = _put_varint(at + 8, plain.name.size)
    memcpy(at, plain.name.data, plain.name.size)
    at += plain.name.size
    if plain.basis:
        store_u64(at, plain.basis & ~YIELD_MARK)
        at = _put_varint(at + 8, 0)
    memcpy(at, part.data, part.size)
    at += part.size
    # memcpy takes no NULL, not even for no bytes.
    if value.size:
        memcpy(at, value.data, value.size)
    group.size = at + value.size - group.data

    _replace_item(keys, plain, dot, head, <int>live - <int>live_before)
    keys.user_change_count += 1
    if keys.changes.consumers != NULL:
        _record_plain(keys, plain, dot, value.size, KEY_LIVE * live | KEY_WAS_LIVE * live_before)
    if dot.origin == keys.own_origin:
        keys.local_changes += 1
    else:
        keys.applied_changes += 1
    if vector_raise(&keys.applied, dot.origin, dot.timestamp) < 0:
        return keys.errors.fail(Status.ERR_MEMORY)
    if not keys.log.grouping:
        status = keys.log.append_group()
    return status if status < 0 else 1


cdef void _record_plain(Keyspace keys, const Plain* plain, Dot dot, size_t size, uint32_t flags) noexcept nogil:
    cdef KeyChange record = KeyChange(
        keys.log.wal.end, dot.timestamp, 0, 0, 0, size, 0, flags | KEY_OWN * (dot.origin == keys.own_origin)
    )
    keys.changes.append(slice_of(plain.name.data + 1, plain.name.size - 1), &record)


cdef void _replace_item(Keyspace keys, const Plain* plain, Dot dot, Slice head, int live_change) noexcept nogil:
    """The key's part of the digest: out with what it was, in with what it is."""
    cdef DigestKey place = plain.place
    cdef Sum before = no_sum()
    cdef Sum after = no_sum()
    if plain.form == PLAIN_REGISTER:
        before = register_item(plain.dot, place)
    elif plain.form == PLAIN_COUNTER:
        before = counter_item(plain.dot, <uint64_t>plain.total, place)
    if head.data[0] == PLAIN_REGISTER or head.data[0] == STAMPED_REGISTER or head.data[0] == ORDERED_REGISTER:
        after = register_item(dot, place)
    elif head.data[0] == PLAIN_COUNTER:
        after = counter_item(dot, load_u64(head.data + 27), place)
    keys.replace_head(slice_of(plain.name.data + 1, plain.name.size - 1), plain.leaf, before, after, live_change)
