"""Reads a store's log without the effects of void writes."""

from libc.stdint cimport uint64_t

import os

from everwrite.crdt.write_ranges cimport WriteRanges
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.log.frame_iterator cimport changes_in
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, buffer_slice, put_bytes
from everwrite.util.status cimport Status, check
from everwrite.wal.format cimport WAL_FRAME_BYTES
from everwrite.wal.reader cimport WalReader


cdef class LogReader(WalReader):
    """Returns void changes blank. The log itself is never rewritten. Made by `read_log`."""

    def __cinit__(self):
        buffer_init(&self.blanked)

    def __dealloc__(self):
        buffer_free(&self.blanked)

    cdef int next(self, uint64_t limit, Slice* payload) noexcept nogil:
        cdef int status = WalReader.next(self, limit, payload)
        cdef Slice group
        if status != 1:
            return status
        self.frame_start = self.position - WAL_FRAME_BYTES - payload.size
        if self.frame_start >= self.keys.rolled_back_end:
            return 1
        group = changes_in(payload[0])
        if self.keys.rolled_back.touches(self.keys.placement, group):
            self.blanked.size = 0
            if put_bytes(&self.blanked, payload.data, payload.size - group.size) or self.keys.rolled_back.put_blanked(
                self.keys.placement, group, &self.blanked
            ):
                self.position = self.frame_start
                return Status.ERR_MEMORY
            payload[0] = buffer_slice(&self.blanked)
        return 1


cdef LogReader read_log(Keyspace keys, uint64_t position):
    folder = os.path.join(keys.errors.path, "wal")
    cdef LogReader reader = LogReader(keys.lsm.files, folder, position, keys.log.wal.segment_start(position))
    reader.keys = keys
    return reader


cdef bint log_has(Keyspace keys, WriteRanges writes, uint64_t start, uint64_t end) except -1:
    cdef LogReader reader
    cdef Slice payload
    cdef int status
    for position, applied in list(keys.log.index):
        if any([applied.get(origin, 0) > after for origin, after, _, _ in writes.items]):
            break
        start = max(start, position)
    if writes.count == 0 or start >= end:
        return False
    reader = read_log(keys, max(start, keys.log.wal.start))
    with nogil:
        while True:
            status = reader.next(end, &payload)
            if status != 1 or writes.touches(keys.placement, changes_in(payload)):
                break
    return check(status)
