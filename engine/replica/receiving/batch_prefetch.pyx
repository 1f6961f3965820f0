"""Lookups ahead of a batch; see batch_prefetch.pxd."""

cimport cython
from libc.errno cimport EAGAIN, errno as c_errno
from libc.stdint cimport SIZE_MAX, uint64_t
from posix.unistd cimport usleep

from everwrite.crdt.batch cimport BATCH_CHANGES, BATCH_SELECTED
from everwrite.crdt.change cimport Change, change_parse, is_part, is_state
from everwrite.crdt.clock cimport vector_covers
from everwrite.crdt.state cimport Head, head_is_cleared, head_is_plain
from everwrite.fs.files cimport set_errno
from everwrite.keys.freeing cimport DEFERRED_ELEMENTS_MIN, free_key
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport merge_may_read
from everwrite.keys.preloading cimport PRELOAD_READS_MAX, preload_merge, rehearse_merge
from everwrite.replica.receiving.decoded_batch cimport DecodedBatch
from everwrite.replica.receiving.large_targets cimport stores_into_cleared
from everwrite.storage.lsm cimport Pin, pin_init, pin_release
from everwrite.storage.memtable cimport Entry
from everwrite.util.coding cimport Reader, Slice, empty_slice, get_slice, reader_left, reader_of, slice_of
from everwrite.util.pins cimport ew_load
from everwrite.util.status cimport Status

cdef enum LoadTuning:
    LOAD_POLL_US_MIN = 50
    LOAD_POLL_US_MAX = 400
    # For one change. A failed read looks like a slow one, and only the blocking read of the merge gets its error.
    LOAD_POLLS_MAX = 1000
    LOAD_AHEAD_CHANGES = 128            # behind the first one that has missed
    FREED_PER_POLL = 1000               # entries
    LOCKED_CHANGES_MAX = 64             # for a thread, which must let the event loop have the lock


cdef bint prefetch_groups(Keyspace keys, Reader* r, uint64_t* hashes) noexcept nogil:
    cdef Reader group
    cdef Change change
    cdef Slice names[PREFETCHED_GROUPS]
    cdef Slice stored
    cdef Entry* entry
    cdef Pin pin
    cdef unsigned long long hits
    cdef int count = 0
    cdef int i, status
    cdef bint reading = False
    while count < PREFETCHED_GROUPS and reader_left(r):
        group = reader_of(get_slice(r))
        change_parse(get_slice(&group), &change)
        names[count] = change.key
        hashes[count] = keys.lsm.prefetch(change.key)
        count += 1
    for i in range(count):
        keys.lsm.prefetch_entry(hashes[i])
    if keys.lsm.is_hot() or keys.lsm.empty_epoch == ew_load(&keys.lsm.versions.epoch):
        return False
    # A lookup in memory starts the disk read that it lacks, so these reads overlap too.
    hits = keys.lsm.cache.hits
    pin_init(&pin)
    keys.lsm.set_cached_only(True)
    keys.lsm.set_overwriting(True)
    for i in range(count):
        set_errno(0)
        status = keys.lsm.find(names[i], hashes[i], 0, &entry, &pin, &stored)
        reading |= status == Status.WOULD_BLOCK and c_errno == EAGAIN
    keys.lsm.set_overwriting(False)
    keys.lsm.set_cached_only(False)
    pin_release(&pin)
    keys.lsm.cache.hits = hits
    return reading


cdef bint _has_large_collection(const Head* head) noexcept nogil:
    cdef int i
    for i in range(head.collection_count):
        if head.collections[i].count >= DEFERRED_ELEMENTS_MIN or head_is_cleared(head, head.collections[i].kind):
            return True
    return False


cdef int _load_change(Keyspace keys, const Change* change) noexcept nogil:
    """Start the reads of a change's head or, once that is in memory, those of its merge. A status."""
    cdef Slice stored
    if is_part(change) or (
        not is_state(change) and vector_covers(&keys.applied, change.dot.origin, change.dot.timestamp)
    ):
        return Status.OK
    cdef bint is_cold = keys.lsm.cache.cold_attempts != 0
    cdef int status = keys.lsm.get(change.key, &keys.pin, &stored)
    if status < 0 or not (is_cold or (status and not head_is_plain(stored))):
        return status
    status = keys.load(change.key.data[0], slice_of(change.key.data + 1, change.key.size - 1))
    if status >= 0:
        status = preload_merge(keys, change)
    if status < 0 or keys.errors.refused or not merge_may_read(keys, change):
        return status
    if is_cold and not keys.all_freed and stores_into_cleared(keys, change) > 0:
        # The merge would free all of it in one step. This keeps its progress, and the batch waits as for a read.
        status = free_key(keys, change.key, FREED_PER_POLL)
        keys.lsm.cache.attempt.missed |= status >= 0
    elif is_cold and not (is_state(change) and _has_large_collection(&keys.head)):
        # It doubles the cost of a merge, which is small only beside that of the disk.
        status = rehearse_merge(keys, change)
    return status


@cython.final
cdef class BatchLoad:
    """Reads the blocks that the merges of a decoded batch of changes need."""

    def __cinit__(self, Keyspace keys not None, DecodedBatch batch not None):
        self.keys, self.batch = keys, batch
        self.groups = self.group = reader_of(empty_slice())
        if batch.envelope is not None and batch.envelope.kind in (BATCH_CHANGES, BATCH_SELECTED):
            self.groups = reader_of(batch.envelope.content)

    cdef bint advance(self, size_t changes) noexcept nogil:
        cdef Reader groups = self.groups, group = self.group
        cdef Change change
        cdef unsigned long long hits
        cdef int missed = 0
        self.keys.lock()
        if self.keys.errors.closed or self.keys.errors.failed or self.keys.lsm.is_all_in_memtable():
            changes, self.groups, self.group = 0, reader_of(empty_slice()), reader_of(empty_slice())
        hits = self.keys.lsm.cache.hits
        self.keys.lsm.set_overwriting(True)
        while changes and missed < PRELOAD_READS_MAX and (reader_left(&group) or reader_left(&groups)):
            if not reader_left(&group):
                group = reader_of(get_slice(&groups))
            change_parse(get_slice(&group), &change)
            self.keys.lsm.cache.begin_attempt(&self.keys.log.wal.end)
            self.keys.lsm.cache.allow_misses(True)
            _load_change(self.keys, &change)    # the merge reports other errors
            missed += self.keys.lsm.cache.end_attempt()
            changes -= 1
            if missed:
                changes = min(changes, <size_t>LOAD_AHEAD_CHANGES)
            else:
                self.groups, self.group, self.polls = groups, group, 0
        self.keys.lsm.set_overwriting(False)
        self.keys.lsm.cache.hits = hits
        self.keys.unlock()
        self.polls += missed > 0
        self.has_read |= missed > 0
        if self.polls > LOAD_POLLS_MAX or not (reader_left(&self.group) or reader_left(&self.groups)):
            self.batch.is_loaded = True
        return missed > 0

    def step(self):
        """Go on as far as memory has the blocks. Returns whether the device is still reading some."""
        with nogil:
            self.advance(SIZE_MAX)
        return not self.batch.is_loaded

    cdef void wait(self) noexcept nogil:
        while not self.batch.is_loaded:
            if self.advance(LOCKED_CHANGES_MAX):
                usleep(min(LOAD_POLL_US_MIN * self.polls, <int>LOAD_POLL_US_MAX))
