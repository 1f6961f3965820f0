"""Finds the garbage in a store's tables: estimates its amount, or searches it for certain keys.

A delete is a small entry that hides one of any size, so entry counts do not tell. Sampling needs no state: it also
works after a restart, and for every cause of garbage.
"""

from libc.stdint cimport uint64_t

from functools import partial
from random import Random

from everwrite.crdt.collector cimport Collector, put_owner
from everwrite.crdt.partitions cimport leaf_set_bytes
from everwrite.crdt.state cimport SPACE_USER, head_decode
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.checkpoint cimport current_holders
from everwrite.storage.compaction cimport Collected
from everwrite.storage.memtable cimport Entry, Memtable, entry_removed, entry_value, memtable_find
from everwrite.storage.merge_iterator cimport (
    Merge, merge_add_run, merge_free, merge_init, merge_key, merge_next, merge_removed, merge_seek, merge_value,
)
from everwrite.storage.table_format cimport BLOCK_TARGET, Table
from everwrite.storage.table_reader cimport table_separator
from everwrite.storage.table_set cimport SearchKey, TableRun, search_key_init
from everwrite.storage.table_view cimport TableView
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, put_slice, reader_left, reader_of,
    slice_compare, slice_equal, slice_of,
)
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status, check

from everwrite.replica.checkpoint import flushed_horizon
from everwrite.replica.locking import Locked

cdef enum GarbageSampling:
    GARBAGE_SAMPLES = 256                # a standard error of at most 3% of the tables
    GARBAGE_SAMPLES_MIN = 16
    GARBAGE_READ_BYTES = 64 << 20        # large values end the sampling early
    GARBAGE_OWNER_BYTES = 16 << 10       # of keys that are gathered without the GIL


def new_collector(Keyspace keys not None, horizon, holders, spared, forgotten=None):
    """The compaction filter for the result of `flushed_horizon`. `forgotten` is as in `Collector`."""
    return Collector(horizon, holders, spared, keys.placement, keys.unheld, forgotten)


def estimate_garbage(Keyspace keys not None):
    """Return the estimated bytes of table files that a flush and a full compaction would free.

    Reads a few hundred blocks without the store's lock. Raises StorageError and CorruptionError.
    """
    with _garbage_view(keys, False) as view:
        sizes = [table.size for table in view.tables]
        places = Random().choices(range(len(sizes)), sizes, k=GARBAGE_SAMPLES) if sizes else []
        return int(sum(sizes) * _mean_garbage(keys, view, places, False))


def garbage_shares(Keyspace keys not None, numbers, int samples, *, bint flushed):
    """Estimate the share, from 0 to 1, that a rewrite would free of each of the tables `numbers` that still exists.

    Unless `flushed`, it assumes that a flush comes first. Raises as `estimate_garbage`.
    """
    with _garbage_view(keys, flushed) as view:
        return {
            table: _mean_garbage(None if flushed else keys, view, [place] * samples, True)
            for place, table in enumerate(view.tables) if table.number in numbers
        }


def garbage_of(Keyspace keys not None, table):
    """As `garbage_shares`, for one `TableInfo` and without a flush."""
    return sum(garbage_shares(keys, (table.number,), GARBAGE_SAMPLES, flushed=True).values())


def has_garbage_of(Keyspace keys not None, chosen, table):
    """Whether the file of a `TableInfo` has garbage of a key for which `chosen(key)` holds. Reads all of it.

    The garbage of system entries always counts, since their values may name keys. Raises as `estimate_garbage`.
    """
    cdef TableView view = _garbage_view(keys, True)
    cdef size_t place = view.tables.index(table)
    cdef SearchKey start
    cdef Merge file
    cdef Buffer owners
    cdef Reader reader
    cdef int status
    buffer_init(&owners)
    with view:
        view.aim(place, False)
        _open_whole_file(view, place, &file, &start)
        try:
            with nogil:
                status = merge_seek(&file, view.cache, start.key)
            while check(status) == 1:
                with nogil:
                    status = _gather_owners(view, place, &file, &owners)
                check(status)
                reader = reader_of(buffer_slice(&owners))
                while reader_left(&reader):
                    owner = slice_bytes(get_slice(&reader))
                    if owner[0] != SPACE_USER or chosen(owner[1:]):
                        return True
            return False
        finally:
            merge_free(&file)
            buffer_free(&owners)


cdef TableView _garbage_view(Keyspace keys, bint flushed):
    terms = partial(flushed_horizon if flushed else _horizon_after_flush, keys)
    return TableView(keys.lsm, terms, partial(new_collector, keys))


def _horizon_after_flush(Keyspace keys):
    with Locked(keys):
        return keys.horizon, current_holders(keys), leaf_set_bytes(&keys.unfilled) if keys.selective else b""


cdef int _open_whole_file(TableView view, size_t place, Merge* file, SearchKey* start) except -1:
    """Read a table including the entries that have been compacted. `start` must outlive `file`."""
    cdef Table** table = view.version.tables.tables + place
    search_key_init(start, table[0].smallest)
    check(merge_init(file, 1))
    merge_add_run(file, TableRun(tables=table, starts=start, count=1))
    return 0


cdef inline int _garbage_verdict(TableView view, size_t place, const Merge* file) noexcept nogil:
    if slice_compare(merge_key(file), view.version.tables.starts[place].key) < 0:
        return Collected.DROPPED
    return view.looks(file, view.cache)


cdef int _gather_owners(TableView view, size_t place, Merge* file, Buffer* owners) noexcept nogil:
    """Fill `owners` with the head keys of the next garbage. 1 if entries are left, 0 if not, or an error."""
    cdef Buffer* owner = &view.slimmed
    cdef Slice last = slice_of(NULL, 0)
    cdef int status = 1
    owners.size = 0
    while status == 1 and owners.size < GARBAGE_OWNER_BYTES:
        status = _garbage_verdict(view, place, file)
        if status > Collected.KEPT:
            status = put_owner(owner, merge_key(file))
            if status >= 0 and not slice_equal(buffer_slice(owner), last):
                if put_slice(owners, buffer_slice(owner)) != 0:
                    return Status.ERR_MEMORY
                last = slice_of(owners.data + owners.size - owner.size, owner.size)
        if status >= 0:
            status = merge_next(file, view.cache)
    return status


cdef double _mean_garbage(Keyspace memory, TableView view, list places, bint with_older) except -1:
    """Sample one entry of the table at each of `places`. The memtables count unless `memory` is None."""
    cdef SearchKey start
    cdef Merge file
    cdef uint64_t read = 0
    cdef const Table* table
    cdef size_t place, within, block
    cdef int status, samples = 0
    cdef double position, share = 0, shares = 0
    cdef dict single = {}    # by place and block, the shares of entries that have a block to themselves
    random = Random()
    position = random.random()
    for place in places:
        if samples >= GARBAGE_SAMPLES_MIN and read > GARBAGE_READ_BYTES:
            break
        # Steps of the golden ratio cover a table evenly, wherever they end.
        position, within = (position + 0.6180339887) % 1, random.randrange(BLOCK_TARGET)
        table = view.version.tables.tables[place]
        block = _block_at(table, position)
        if (place, block) in single:
            samples += 1
            shares += single[place, block]
            continue
        view.aim(place, with_older)
        _open_whole_file(view, place, &file, &start)
        with nogil:
            status = _seek_sample(view, &file, block, within, &read)
            if status == 1:
                status = _garbage_share(memory, view, place, &file, &share)
            merge_free(&file)
        check(status)
        if table.offsets[block + 1] - table.offsets[block] > 2 * BLOCK_TARGET:
            single[place, block] = share
        samples += 1
        shares += share
    return shares / samples if samples else 0


cdef int _seek_sample(TableView view, Merge* file, size_t block, size_t within, uint64_t* read) noexcept nogil:
    """Go to the entry `within` bytes into a block of a table. 1 or an error."""
    cdef const Table* table = file.sources[0].file.table
    cdef size_t passed = 0
    cdef int status = merge_seek(file, view.cache, table_separator(table, block))
    while status == 1:
        passed += merge_key(file).size + merge_value(file).size
        if passed > within:
            break
        # The last block is partly filled: wrap around, as a table may have no other.
        status = merge_next(file, view.cache) or merge_seek(file, view.cache, table.smallest)
    read[0] += passed
    return status


cdef size_t _block_at(const Table* table, double position) noexcept nogil:
    cdef uint64_t offset = <uint64_t>(position * table.offsets[table.block_count])
    cdef size_t low = 0
    cdef size_t high = table.block_count
    cdef size_t middle
    while high - low > 1:
        middle = (low + high) >> 1
        if table.offsets[middle] <= offset:
            low = middle
        else:
            high = middle
    return low


cdef int _garbage_share(Keyspace memory, TableView view, size_t place, const Merge* at, double* share) noexcept nogil:
    """Set `share` for the entry that `at` stands on."""
    cdef Slice key = merge_key(at)
    cdef size_t size = key.size + merge_value(at).size
    cdef size_t kept = size
    cdef size_t i
    cdef int status = _garbage_verdict(view, place, at)
    share[0] = status == Collected.DROPPED
    if status < 0 or status == Collected.DROPPED or memory is None or merge_removed(at):
        return status
    memory.lock()
    status = _size_in_memory(memory.lsm.active, key, <Collector>view.collector, view, &kept)
    memory.unlock()
    for i in range(view.version.frozen_count):
        if status == 0:
            status = _size_in_memory(view.version.frozen[i], key, <Collector>view.collector, view, &kept)
    # An overwrite in memory frees nothing: the flush writes as much again.
    share[0] = 1 - <double>min(kept, size) / size
    return status


cdef int _size_in_memory(Memtable* table, Slice key, Collector collector, TableView view, size_t* kept) noexcept nogil:
    """Whether a memtable has the key, or an error. If so, `kept` becomes the bytes that a compaction keeps of it."""
    cdef Entry* e = memtable_find(table, hash64(key, table.seed), key)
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
        status = collector._look_at_head(name, view.cache)
    kept[0] = 0 if status == Collected.DROPPED else key.size + entry_value(e).size
    return status if status < 0 else 1
