"""The table of keys; see key_table.pxd."""

from libc.stdint cimport UINT32_MAX, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcpy, memset

from everwrite.fs.files cimport PosixFiles
from everwrite.fs.mapping cimport mapping_unmap
from everwrite.storage.lsm_files cimport LsmFiles
from everwrite.storage.spool cimport map_nameless, scratch_path
from everwrite.util.coding cimport Slice

cdef enum:
    SLOTS_MIN = 8
    GARBAGE_BYTES_MIN = 256
    MAPPED_BYTES_MIN = 4096


cdef struct BlockHeader:
    size_t size
    size_t is_mapped


cdef void* _map_block(LsmFiles lsm, size_t size) noexcept with gil:
    try:
        path = scratch_path(lsm)
    except MemoryError:
        return NULL
    return map_nameless(lsm.files, path, size, True) if isinstance(lsm.files, PosixFiles) else NULL


cdef void* _new_block(TableMemory* memory, size_t size) noexcept nogil:
    """Zeroed bytes, or NULL. A nearly full disk leaves only the heap."""
    cdef BlockHeader* block = NULL
    size += sizeof(BlockHeader)
    if memory.heap_bytes + size > memory.heap_bytes_max and size >= MAPPED_BYTES_MIN:
        block = <BlockHeader*>_map_block(<LsmFiles>memory.lsm, size)
    if block != NULL:
        block.is_mapped = True
    elif (block := <BlockHeader*>calloc(1, size)) != NULL:
        memory.heap_bytes += size
    else:
        return NULL
    block.size = size
    return block + 1


cdef inline size_t _heap_bytes_of(const void* data) noexcept nogil:
    return 0 if data == NULL or (<BlockHeader*>data - 1).is_mapped else (<BlockHeader*>data - 1).size


cdef void _free_block(TableMemory* memory, void* data) noexcept nogil:
    if data == NULL:
        return
    cdef BlockHeader* block = <BlockHeader*>data - 1
    if block.is_mapped:
        mapping_unmap(<uint8_t*>block, block.size)   # not through the store's `Files`, which may be gone by now
    else:
        memory.heap_bytes -= block.size
        free(block)


cdef inline size_t _arena_bytes(size_t key_bytes) noexcept nogil:
    return sizeof(KeyRecord) + (key_bytes + ARENA_UNIT - 1) // ARENA_UNIT * ARENA_UNIT


cdef inline KeySlot* _free_slot(KeySlot* slots, size_t capacity, uint64_t key_hash) noexcept nogil:
    cdef size_t at = key_hash & (capacity - 1)
    while slots[at].hash:
        at = (at + 1) & (capacity - 1)
    return &slots[at]


cdef bint _resize(TableMemory* memory, TableShard* shard, size_t capacity) noexcept nogil:
    cdef KeySlot* slots = <KeySlot*>_new_block(memory, capacity * sizeof(KeySlot))
    cdef size_t i
    if slots == NULL:
        return False
    for i in range(shard.capacity):
        if shard.slots[i].hash:
            _free_slot(slots, capacity, shard.slots[i].hash)[0] = shard.slots[i]
    _free_block(memory, shard.slots)
    shard.slots, shard.capacity = slots, capacity
    return True


cdef bint _renew_arena(TableMemory* memory, TableShard* shard, size_t added) noexcept nogil:
    """Move the records to an arena without garbage, with room for as many again and `added` bytes."""
    cdef const KeyRecord* record
    cdef size_t i, size, used = 0, capacity = 2 * (shard.arena_size - shard.garbage) + added
    cdef uint8_t* arena = <uint8_t*>_new_block(memory, capacity)
    if arena == NULL:
        return False
    for i in range(shard.capacity):
        if shard.slots[i].hash:
            record = <const KeyRecord*>(shard.arena + <size_t>shard.slots[i].offset * ARENA_UNIT)
            size = _arena_bytes(record.key_bytes)
            memcpy(arena + used, record, size)
            shard.slots[i].offset = <uint32_t>(used // ARENA_UNIT)
            used += size
    _free_block(memory, shard.arena)
    shard.arena, shard.arena_size, shard.arena_capacity, shard.garbage = arena, used, capacity, 0
    return True


cdef KeySlot* table_add(KeyTable* table, uint64_t key_hash, Slice key) noexcept nogil:
    cdef TableShard* shard = shard_of(table, key_hash)
    cdef size_t size = _arena_bytes(key.size)
    cdef KeySlot* slot
    cdef KeyRecord* record
    if 4 * (shard.count + 1) > 3 * shard.capacity:
        if not _resize(table.memory, shard, max(2 * shard.capacity, <size_t>SLOTS_MIN)):
            return NULL
    if shard.arena_size // ARENA_UNIT > UINT32_MAX:
        return NULL
    if shard.arena_size + size > shard.arena_capacity and not _renew_arena(table.memory, shard, size):
        return NULL
    slot = _free_slot(shard.slots, shard.capacity, key_hash)
    slot[0] = KeySlot(key_hash, 0, <uint32_t>(shard.arena_size // ARENA_UNIT), 0, 0, 0)
    record = record_of(table, slot)
    record[0] = KeyRecord(0, 0, 0, key.size)
    memcpy(record + 1, key.data, key.size)
    shard.arena_size += size
    shard.count += 1
    table.count += 1
    return slot


cdef void table_remove(KeyTable* table, KeySlot* slot) noexcept nogil:
    cdef TableShard* shard = shard_of(table, slot.hash)
    cdef size_t mask = shard.capacity - 1, hole = slot - shard.slots, at = (hole + 1) & mask
    cdef KeyRecord* record = record_of(table, slot)
    shard.garbage += _arena_bytes(record.key_bytes)
    memset(record + 1, 0, record.key_bytes)     # an erased key must not stay in a file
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
        _resize(table.memory, shard, shard.capacity // 2)
    if shard.garbage > GARBAGE_BYTES_MIN and 2 * shard.garbage > shard.arena_size:
        _renew_arena(table.memory, shard, 0)


cdef void table_clear(KeyTable* table) noexcept nogil:
    cdef int i
    for i in range(TABLE_SHARDS):
        _free_block(table.memory, table.shards[i].slots)
        _free_block(table.memory, table.shards[i].arena)
    memset(table.shards, 0, sizeof(table.shards))
    table.count = 0


cdef size_t table_bytes(const KeyTable* table) noexcept nogil:
    cdef size_t total = 0
    cdef int i
    for i in range(TABLE_SHARDS):
        total += _heap_bytes_of(table.shards[i].slots) + _heap_bytes_of(table.shards[i].arena)
    return total
