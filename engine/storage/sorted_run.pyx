"""Sorted runs; see sorted_run.pxd."""

from libc.stdint cimport UINT64_MAX, uint8_t, uint64_t
from libc.string cimport memcpy, memmove

from everwrite.util.coding cimport Buffer, Slice, buffer_reserve, load_u64_big, slice_compare, store_varint
from everwrite.util.key_order cimport key_head


cdef inline uint64_t _name_head(Slice name, Slice run) noexcept nogil:
    """The `key_head` of a name in the run, by one load if that stays inside the run."""
    if name.size < 8 and <size_t>(run.data + run.size - name.data) >= 8:
        return load_u64_big(name.data) & ~(UINT64_MAX >> 8 * name.size)
    return key_head(name, 0)


cdef int run_find(Slice run, size_t* before, Slice name, RunRecord* record) noexcept nogil:
    cdef RunRecord found
    cdef int order, status
    cdef uint64_t head, wanted = key_head(name, 0)
    found.end = before[0]
    while (status := run_read(run, found.end, &found)) > 0:
        head = _name_head(found.name, run)
        if head != wanted:
            order = -1 if head < wanted else 1
        elif found.name.size and name.size:
            order = slice_compare(found.name, name)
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
