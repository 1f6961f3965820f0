"""The table of keys; see key_table.pxd."""

from libc.stdint cimport UINT32_MAX, uint32_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcpy, memset

from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_reserve

cdef enum:
    SLOTS_MIN = 8
    GARBAGE_BYTES_MIN = 256


cdef inline size_t _arena_bytes(size_t key_bytes) noexcept nogil:
    return sizeof(KeyRecord) + (key_bytes + ARENA_UNIT - 1) // ARENA_UNIT * ARENA_UNIT


cdef inline KeySlot* _free_slot(KeySlot* slots, size_t capacity, uint64_t key_hash) noexcept nogil:
    cdef size_t at = key_hash & (capacity - 1)
    while slots[at].hash:
        at = (at + 1) & (capacity - 1)
    return &slots[at]


cdef bint _resize(TableShard* shard, size_t capacity) noexcept nogil:
    cdef KeySlot* slots = <KeySlot*>calloc(capacity, sizeof(KeySlot))
    cdef size_t i
    if slots == NULL:
        return False
    for i in range(shard.capacity):
        if shard.slots[i].hash:
            _free_slot(slots, capacity, shard.slots[i].hash)[0] = shard.slots[i]
    free(shard.slots)
    shard.slots, shard.capacity = slots, capacity
    return True


cdef void _compact_arena(TableShard* shard) noexcept nogil:
    cdef Buffer arena
    cdef const KeyRecord* record
    cdef size_t i, size
    buffer_init(&arena)
    # With room for the records that are added until the next compaction.
    if buffer_reserve(&arena, 2 * (shard.arena.size - shard.garbage)) < 0:
        return
    for i in range(shard.capacity):
        if shard.slots[i].hash:
            record = <const KeyRecord*>(shard.arena.data + <size_t>shard.slots[i].offset * ARENA_UNIT)
            size = _arena_bytes(record.key_bytes)
            memcpy(arena.data + arena.size, record, size)
            shard.slots[i].offset = <uint32_t>(arena.size // ARENA_UNIT)
            arena.size += size
    buffer_free(&shard.arena)
    shard.arena, shard.garbage = arena, 0


cdef KeySlot* table_add(KeyTable* table, uint64_t key_hash, Slice key) noexcept nogil:
    cdef TableShard* shard = shard_of(table, key_hash)
    cdef size_t size = _arena_bytes(key.size)
    cdef KeySlot* slot
    cdef KeyRecord* record
    if 4 * (shard.count + 1) > 3 * shard.capacity and not _resize(shard, max(2 * shard.capacity, <size_t>SLOTS_MIN)):
        return NULL
    if shard.arena.size // ARENA_UNIT > UINT32_MAX or buffer_reserve(&shard.arena, size) < 0:
        return NULL
    slot = _free_slot(shard.slots, shard.capacity, key_hash)
    slot[0] = KeySlot(key_hash, 0, <uint32_t>(shard.arena.size // ARENA_UNIT), 0, 0, 0)
    record = record_of(table, slot)
    record[0] = KeyRecord(0, 0, 0, key.size)
    memcpy(record + 1, key.data, key.size)
    shard.arena.size += size
    shard.count += 1
    table.count += 1
    return slot


cdef void table_remove(KeyTable* table, KeySlot* slot) noexcept nogil:
    cdef TableShard* shard = shard_of(table, slot.hash)
    cdef size_t mask = shard.capacity - 1, hole = slot - shard.slots, at = (hole + 1) & mask
    shard.garbage += _arena_bytes(record_of(table, slot).key_bytes)
    # Backward shift: a later slot moves into the hole if its probe sequence passes there.
    while shard.slots[at].hash:
        if (at - shard.slots[at].hash) & mask >= (at - hole) & mask:
            shard.slots[hole] = shard.slots[at]
            hole = at
        at = (at + 1) & mask
    shard.slots[hole].hash = 0
    shard.count -= 1
    table.count -= 1
    if shard.capacity > SLOTS_MIN and 8 * shard.count < shard.capacity:
        _resize(shard, shard.capacity // 2)
    if shard.garbage > GARBAGE_BYTES_MIN and 2 * shard.garbage > shard.arena.size:
        _compact_arena(shard)


cdef void table_clear(KeyTable* table) noexcept nogil:
    cdef int i
    for i in range(TABLE_SHARDS):
        free(table.shards[i].slots)
        buffer_free(&table.shards[i].arena)
    memset(table, 0, sizeof(KeyTable))


cdef size_t table_bytes(const KeyTable* table) noexcept nogil:
    cdef size_t total = 0
    cdef int i
    for i in range(TABLE_SHARDS):
        total += table.shards[i].capacity * sizeof(KeySlot) + table.shards[i].arena.capacity
    return total
