"""Sorted runs; see sorted_run.pxd."""

from libc.stdint cimport uint8_t
from libc.string cimport memcpy, memmove

from everwrite.util.coding cimport Buffer, Slice, buffer_reserve, slice_compare, store_varint


cdef int run_find(Slice run, size_t* before, Slice name, RunRecord* record) noexcept nogil:
    cdef RunRecord found
    cdef int order, status
    found.end = before[0]
    while (status := run_read(run, found.end, &found)) > 0:
        if found.name.size and name.size:
            order = <int>found.name.data[0] - name.data[0] or slice_compare(found.name, name)
        else:
            # An empty name may be NULL, which memcmp does not take.
            order = -1 if name.size else <int>(found.name.size != 0)
        if order > 0:
            found.end, status = found.start, 0
        if order >= 0:
            break
        before[0] = found.start
    record[0] = found
    return status


cdef inline size_t _slice_bytes(size_t size) noexcept nogil:
    cdef uint8_t length[10]
    return store_varint(length, size) + size


cdef uint8_t* run_replace(Buffer* run, const RunRecord* old, Slice name, size_t size) noexcept nogil:
    cdef size_t end = old.start + _slice_bytes(name.size) + _slice_bytes(size), behind = run.size - old.end
    if buffer_reserve(run, end - old.start) < 0:
        return NULL
    if behind and end != old.end:
        memmove(run.data + end, run.data + old.end, behind)
    run.size = end + behind
    cdef uint8_t* at = run.data + old.start
    at += store_varint(at, name.size)
    if name.size:
        memcpy(at, name.data, name.size)
    return at + name.size + store_varint(at + name.size, size)


cdef void run_remove(Buffer* run, const RunRecord* old) noexcept nogil:
    memmove(run.data + old.start, run.data + old.end, run.size - old.end)
    run.size -= old.end - old.start
