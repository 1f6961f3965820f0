"""Reads ahead of a merge; see preloading.pxd."""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport PART_CLEAR, PART_ELEMENT, PART_HEAD, Change, Part, part_next
from everwrite.crdt.state cimport element_key, head_count, head_is_all_packed
from everwrite.keys.atomic cimport atomic_begin, atomic_rollback
from everwrite.keys.freeing cimport DEFERRED_ELEMENTS_MIN
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport try_merge
from everwrite.storage.lsm cimport Pin, pin_init, pin_release
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, reader_of
from everwrite.util.status cimport Status


cdef int preload_cleared(Keyspace keys, int mask) noexcept nogil:
    cdef Walk walk
    cdef Slice name
    cdef int i, kind, status
    for i in range(keys.head.collection_count):
        kind = keys.head.collections[i].kind
        if mask >> kind & 1 and 0 < head_count(&keys.head, kind) < DEFERRED_ELEMENTS_MIN:
            status = keys.walk_elements(kind, &walk) or 1
            while status > 0:
                status = walk_next(&walk, keys.lsm, &name)
            walk_free(&walk, keys.lsm)
            if status < 0:
                return status
    return Status.OK


cdef int preload_merge(Keyspace keys, const Change* change) noexcept nogil:
    if keys.lsm.is_all_in_memtable() or keys.head.collection_count == 0 or head_is_all_packed(&keys.head):
        return Status.OK
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef Buffer entry
    cdef Slice stored
    cdef Pin pin
    cdef int reads = 0, status = Status.OK
    buffer_init(&entry)
    pin_init(&pin)
    while status >= 0 and reads < PRELOAD_READS_MAX and part_next(&r, &part) == 1:
        if part.tag == PART_CLEAR:
            status = preload_cleared(keys, part.kind)
        elif part.tag == PART_HEAD:
            status = preload_cleared(keys, -1)
        elif part.tag == PART_ELEMENT and part.kind != keys.head.pack.kind:
            status = element_key(&entry, keys.loaded_key(), part.kind, part.name)
            status = status or keys.lsm.get(buffer_slice(&entry), &pin, &stored)
            if status == Status.ERR_MISSED:
                reads, status = reads + 1, Status.OK
    buffer_free(&entry)
    pin_release(&pin)
    return Status.ERR_MISSED if reads else min(status, 0)


cdef int rehearse_merge(Keyspace keys, const Change* change) noexcept nogil:
    # No rollback reaches these. The change has not passed the check of its clock yet, and may never be applied.
    cdef uint64_t clock = keys.clock.last, bytes_put = keys.lsm.bytes_put
    cdef int format_version = keys.lsm.format_version, status
    cdef bint notes = keys.notes.wanted
    if atomic_begin(keys) < 0:
        return Status.OK
    keys.notes.wanted = False
    status = try_merge(keys, change)
    keys.clock.last, keys.lsm.bytes_put, keys.lsm.format_version = clock, bytes_put, format_version
    keys.notes.wanted = notes
    return atomic_rollback(keys) or status
