"""Estimates by sampling how many bytes of a store's table files a full compaction would free.

A delete is a small entry that hides one of any size, so entry counts do not tell. Sampling needs no state: it also
works after a restart, and for every cause of garbage.
"""

from libc.stdint cimport uint64_t

from random import Random

from everwrite.crdt.collector cimport Collector
from everwrite.crdt.partitions cimport leaf_set_bytes
from everwrite.crdt.state cimport SPACE_USER, head_decode
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.checkpoint cimport current_holders
from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.compaction cimport Collected
from everwrite.storage.memtable cimport Entry, Memtable, entry_removed, entry_value, memtable_find
from everwrite.storage.merge_iterator cimport (
    Merge, merge_add_table, merge_free, merge_init, merge_key, merge_next, merge_removed, merge_seek, merge_value,
)
from everwrite.storage.table_format cimport BLOCK_TARGET, KEY_HASH_SEED, Table
from everwrite.storage.table_reader cimport TABLE_ABSENT, TABLE_FOUND, table_get, table_separator
from everwrite.storage.versions cimport Version
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.hashing cimport hash64
from everwrite.util.pins cimport Counted, counted_release
from everwrite.util.status cimport Status, check

cdef enum GarbageSampling:
    GARBAGE_SAMPLES = 256                # a standard error of at most 3% of the tables
    GARBAGE_SAMPLES_MIN = 16
    GARBAGE_READ_BYTES = 64 << 20        # large values end the sampling early


def estimate_garbage(Keyspace keys not None):
    """Return the estimated bytes of table files that a flush and a full compaction would free.

    Reads a few hundred blocks without the store's lock. Raises StorageError and CorruptionError.
    """
    cdef BlockCache cache = BlockCache(keys.lsm.files, 0, bypass=True)
    cdef Collector collector = _current_collector(keys)
    cdef Version* version
    cdef uint64_t total = 0
    cdef uint64_t read = 0
    cdef uint64_t offset
    cdef size_t i
    cdef size_t within
    cdef int samples = 0
    cdef int status
    cdef double share = 0
    cdef double shares = 0
    random = Random()
    with nogil:
        version = keys.lsm.versions.hold()
    try:
        if version.table_count == 0:
            return 0
        check(merge_init(&collector.elements, version.table_count))
        for i in range(version.table_count):
            merge_add_table(&collector.elements, version.tables[i])
            total += version.tables[i].size
        while samples < GARBAGE_SAMPLES and (samples < GARBAGE_SAMPLES_MIN or read < GARBAGE_READ_BYTES):
            offset, within = random.randrange(total), random.randrange(BLOCK_TARGET)
            with nogil:
                status = _sample_entry(keys, version, collector, cache, offset, within, &read, &share)
            check(status)
            samples += 1
            shares += share
        return int(total * shares / samples)
    finally:
        merge_free(&collector.elements)
        with nogil:
            keys.lsm.versions.release(version)


cdef Collector _current_collector(Keyspace keys):
    """The filter that a compaction would use after a flush."""
    with nogil:
        keys.lock()
    try:
        spared = leaf_set_bytes(&keys.unfilled) if keys.selective else b""
        return Collector(keys.horizon, current_holders(keys), spared, keys.placement)
    finally:
        keys.unlock()


cdef int _sample_entry(
    Keyspace keys, Version* version, Collector collector, BlockCache cache, uint64_t offset, size_t within,
    uint64_t* read, double* share,
) noexcept nogil:
    """Set `share` to the garbage in the entry `within` bytes into the block at `offset` of all tables, from 0 to 1."""
    cdef Merge one
    cdef size_t age = 0
    cdef size_t passed = 0
    cdef int status
    while offset >= version.tables[age].size:
        offset -= version.tables[age].size
        age += 1
    share[0] = 0
    status = merge_init(&one, 1)
    if status < 0:
        return status
    merge_add_table(&one, version.tables[age])
    status = merge_seek(&one, cache, table_separator(version.tables[age], _block_at(version.tables[age], offset)))
    while status == 1:
        passed += merge_key(&one).size + merge_value(&one).size
        if passed > within:
            status = _garbage_share(keys, version, age, collector, cache, &one, share)
            break
        status = merge_next(&one, cache)
        if status == 0:
            # The last block is partly filled: wrap around, as a table may have no other.
            status = merge_seek(&one, cache, table_separator(version.tables[age], 0))
    read[0] += passed
    merge_free(&one)
    return status


cdef size_t _block_at(const Table* table, uint64_t offset) noexcept nogil:
    """The data block at a file offset, with the index spread evenly over the blocks."""
    cdef size_t low = 0
    cdef size_t high = table.block_count
    cdef size_t middle
    offset = <uint64_t>(<double>offset / table.size * table.offsets[table.block_count])
    while high - low > 1:
        middle = (low + high) >> 1
        if table.offsets[middle] <= offset:
            low = middle
        else:
            high = middle
    return low


cdef int _garbage_share(
    Keyspace keys, Version* version, size_t age, Collector collector, BlockCache cache, const Merge* at, double* share
) noexcept nogil:
    """Set `share` for the entry that `at` stands on in the table `age`."""
    cdef Slice key = merge_key(at)
    cdef size_t size = key.size + merge_value(at).size
    cdef size_t kept = size
    cdef Counted* holder
    cdef Slice value
    cdef size_t i
    cdef int status
    share[0] = 1
    if merge_removed(at):
        return Status.OK
    for i in range(age):
        status = table_get(version.tables[i], cache, key, hash64(key, KEY_HASH_SEED), &holder, &value)
        if status == TABLE_FOUND:
            counted_release(holder)
        if status != TABLE_ABSENT:
            return status
    keys.lock()
    status = _size_in_memory(keys, keys.lsm.active, key, collector, cache, &kept)
    keys.unlock()
    for i in range(version.frozen_count):
        if status == 0:
            status = _size_in_memory(keys, version.frozen[i], key, collector, cache, &kept)
    if status == 0:
        status = collector.looks(at, cache)
        kept = 0 if status == Collected.DROPPED else size
    # An overwrite in memory frees nothing: the flush writes as much again.
    share[0] = 1 - <double>min(kept, size) / size
    return status


cdef int _size_in_memory(
    Keyspace keys, Memtable* table, Slice key, Collector collector, BlockCache cache, size_t* kept
) noexcept nogil:
    """Whether a memtable has the key, or an error. If so, `kept` becomes the bytes that a compaction keeps of it."""
    cdef Entry* e = memtable_find(table, hash64(key, keys.lsm.seed), key)
    cdef Slice name = slice_of(key.data + 1, key.size - 1)
    cdef int status = Collected.KEPT
    if e == NULL:
        return 0
    if entry_removed(e):
        status = Collected.DROPPED
    elif (
        key.data[0] == SPACE_USER
        and head_decode(&collector.head, entry_value(e)) == Status.OK
        # For any other head the collector would read tables or copy the value, under the store's lock.
        and collector.head.collection_count == 0
        and (collector.head.tombstone or not collector.head.has_register)
        and not collector._is_spared(name)
    ):
        collector._aim(name)
        status = collector._look_at_head(name, cache)
    kept[0] = 0 if status == Collected.DROPPED else key.size + entry_value(e).size
    return status if status < 0 else 1
