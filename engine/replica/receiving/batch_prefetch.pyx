"""Lookups ahead of a batch; see batch_prefetch.pxd."""

from libc.errno cimport EAGAIN, errno as c_errno
from libc.stdint cimport uint64_t
from posix.unistd cimport usleep

from everwrite.crdt.change cimport PART_ELEMENT, Change, Part, change_parse, part_next
from everwrite.crdt.state cimport Head, element_key, head_decode, head_free, head_init
from everwrite.fs.files cimport set_errno
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.lsm cimport Pin, pin_init, pin_release
from everwrite.storage.memtable cimport Entry
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, reader_left, reader_of, slice_of,
)
from everwrite.util.pins cimport ew_load
from everwrite.util.status cimport Status

cdef enum LoadTuning:
    LOAD_POLL_US_MIN = 50
    LOAD_POLL_DIVISOR = 4               # a poll comes at most this part of the wait too late
    # A failed read looks like a slow one. The blocking read of the merge then gets its error.
    LOAD_WAIT_US_MAX = 200_000
    GROUP_LOOKUPS_MAX = 32              # of keys and elements, as the lock is held meanwhile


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


cdef struct GroupLoad:
    Head head
    Buffer entry
    Pin pin
    int lookups                         # in the current group
    bint reading


cdef bint _find_resident(Keyspace keys, GroupLoad* load, Slice entry_key, Slice* stored) noexcept nogil:
    set_errno(0)
    cdef int status = keys.lsm.get(entry_key, &load.pin, stored)
    load.reading |= status == Status.WOULD_BLOCK and c_errno == EAGAIN
    load.lookups += 1
    return status == 1


cdef void _load_change(Keyspace keys, GroupLoad* load, const Change* change) noexcept nogil:
    """Start the read of a change's head or, once that is in memory, those of the elements that it names."""
    cdef Reader parts = reader_of(change.parts)
    cdef Part part
    cdef Slice stored
    if not _find_resident(keys, load, change.key, &stored) or change.flags or head_decode(&load.head, stored) < 0:
        return
    cdef Slice key = slice_of(change.key.data + 1, change.key.size - 1)
    while load.head.collection_count and load.lookups < GROUP_LOOKUPS_MAX and part_next(&parts, &part) == 1:
        if part.tag == PART_ELEMENT and part.kind != load.head.pack.kind:
            if element_key(&load.entry, key, part.kind, part.name) == 0:
                _find_resident(keys, load, buffer_slice(&load.entry), &stored)


cdef bint _start_group_reads(Keyspace keys, Reader* r) noexcept nogil:
    """Start the disk reads for the next groups, and return whether any is under way."""
    cdef GroupLoad load
    cdef Reader group
    cdef Change change
    cdef unsigned long long hits = keys.lsm.cache.hits
    cdef int groups = 0
    head_init(&load.head)
    buffer_init(&load.entry)
    pin_init(&load.pin)
    load.reading = False
    keys.lsm.set_cached_only(True)
    keys.lsm.set_overwriting(True)
    while groups < PREFETCHED_GROUPS and reader_left(r):
        group, groups, load.lookups = reader_of(get_slice(r)), groups + 1, 0
        while reader_left(&group) and load.lookups < GROUP_LOOKUPS_MAX:
            if change_parse(get_slice(&group), &change) < 0:
                break
            _load_change(keys, &load, &change)
    keys.lsm.set_overwriting(False)
    keys.lsm.set_cached_only(False)
    keys.lsm.cache.hits = hits
    pin_release(&load.pin)
    buffer_free(&load.entry)
    head_free(&load.head)
    return load.reading


cdef bint load_groups(Keyspace keys, Slice body) noexcept nogil:
    cdef Reader r = reader_of(body), ahead
    cdef int pause_us, waited_us = 0
    cdef bint reading, has_read = False
    while reader_left(&r) and waited_us < LOAD_WAIT_US_MAX:
        ahead = r
        keys.lock()
        if keys.errors.closed or keys.errors.failed or keys.lsm.is_hot() or keys.lsm.is_all_in_memtable():
            keys.unlock()
            break
        reading = _start_group_reads(keys, &ahead)
        keys.unlock()
        if reading:
            pause_us = LOAD_POLL_US_MIN + waited_us // LOAD_POLL_DIVISOR
            usleep(pause_us)
            waited_us, has_read = waited_us + pause_us, True
        else:
            r, waited_us = ahead, 0
    return has_read
