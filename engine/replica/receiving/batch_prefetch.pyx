"""Lookups ahead of a batch; see batch_prefetch.pxd."""

from libc.errno cimport EAGAIN, errno as c_errno
from libc.stdint cimport uint64_t
from posix.unistd cimport usleep

from everwrite.crdt.change cimport Change, change_parse
from everwrite.fs.files cimport set_errno
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.lsm cimport Pin, pin_init, pin_release
from everwrite.storage.memtable cimport Entry
from everwrite.util.coding cimport Reader, Slice, get_slice, reader_left, reader_of
from everwrite.util.pins cimport ew_load
from everwrite.util.status cimport Status

cdef enum LoadTuning:
    LOAD_POLL_US_MIN = 50
    LOAD_POLL_DIVISOR = 4               # a poll comes at most this part of the wait too late
    # A failed read looks like a slow one. The blocking read of the merge then gets its error.
    LOAD_WAIT_US_MAX = 200_000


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


cdef bint load_groups(Keyspace keys, Slice body) noexcept nogil:
    cdef Reader r = reader_of(body), ahead
    cdef uint64_t hashes[PREFETCHED_GROUPS]
    cdef int pause_us, waited_us = 0
    cdef bint reading, has_read = False
    while reader_left(&r) and waited_us < LOAD_WAIT_US_MAX:
        ahead = r
        keys.lock()
        if keys.errors.closed or keys.errors.failed:
            keys.unlock()
            break
        reading = prefetch_groups(keys, &ahead, hashes)
        keys.unlock()
        if reading:
            pause_us = LOAD_POLL_US_MIN + waited_us // LOAD_POLL_DIVISOR
            usleep(pause_us)
            waited_us, has_read = waited_us + pause_us, True
        else:
            r, waited_us = ahead, 0
    return has_read
