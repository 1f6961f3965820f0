"""The keys under one limit, in memory: their sizes and their last uses.

A hash table with linear probing, in shards so that no resize takes long. A seeded 64-bit hash stands for the key, so
a lookup reads one cache line; a collision would miscount one key. Names and sizes lie in an arena of each shard.
Beyond their share of memory, slots and arenas are mappings of nameless files, which the kernel can evict.

Pointers into the table are valid until its next `table_add` or `table_remove`.
"""

from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t

from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.prefetch cimport prefetch_line

cdef enum:
    TABLE_SHARD_BITS = 8
    TABLE_SHARDS = 1 << TABLE_SHARD_BITS
    ARENA_UNIT = 8


cdef struct KeySlot:
    uint64_t hash           # 0: the slot is empty
    uint64_t used_at        # a timestamp, as the store's clock makes them
    uint32_t offset         # of its `KeyRecord` in the arena, in ARENA_UNITs
    uint16_t partition      # of the finest ring
    uint8_t counter         # of LFU, as of `used_at`
    uint8_t expires         # the key has a TTL


cdef struct KeyRecord:
    # The stored key follows.
    int64_t bytes           # as MEMORY USAGE counts them
    int64_t element_bytes   # of the elements' names and values
    int64_t deadline
    uint64_t key_bytes


cdef struct TableMemory:
    # Of all tables of a store.
    size_t heap_bytes, heap_bytes_max
    void* lsm               # borrowed: the `LsmFiles` in whose folder the files are


cdef struct TableShard:
    KeySlot* slots
    size_t capacity         # a power of two, or 0
    size_t count
    uint8_t* arena
    size_t arena_size, arena_capacity
    size_t garbage          # bytes of the arena that no slot refers to


cdef struct KeyTable:
    # Empty if all but `memory` is zero.
    TableMemory* memory
    TableShard shards[TABLE_SHARDS]
    size_t count


cdef inline TableShard* shard_of(KeyTable* table, uint64_t key_hash) noexcept nogil:
    return &table.shards[key_hash >> (64 - TABLE_SHARD_BITS)]


cdef inline KeySlot* table_find(KeyTable* table, uint64_t key_hash) noexcept nogil:
    """The slot of a hash, which is not 0; NULL if there is none."""
    cdef TableShard* shard = shard_of(table, key_hash)
    cdef size_t mask = shard.capacity - 1, at = key_hash & mask
    while shard.count and shard.slots[at].hash:
        if shard.slots[at].hash == key_hash:
            return &shard.slots[at]
        at = (at + 1) & mask
    return NULL


cdef inline void table_prefetch(KeyTable* table, uint64_t key_hash) noexcept nogil:
    """A hint that `table_find` follows soon."""
    cdef TableShard* shard = shard_of(table, key_hash)
    if shard.count:
        prefetch_line(&shard.slots[key_hash & (shard.capacity - 1)])
        prefetch_line(&shard.slots[(key_hash + 2) & (shard.capacity - 1)])


cdef inline KeyRecord* record_of(KeyTable* table, const KeySlot* slot) noexcept nogil:
    return <KeyRecord*>(shard_of(table, slot.hash).arena + <size_t>slot.offset * ARENA_UNIT)


cdef inline Slice record_key(const KeyRecord* record) noexcept nogil:
    return slice_of(record + 1, record.key_bytes)


# Add a key that is not there, with all other fields zero. NULL: out of memory.
cdef KeySlot* table_add(KeyTable* table, uint64_t key_hash, Slice key) noexcept nogil
cdef void table_remove(KeyTable* table, KeySlot* slot) noexcept nogil
cdef void table_clear(KeyTable* table) noexcept nogil
cdef size_t table_bytes(const KeyTable* table) noexcept nogil   # on the heap
