"""Walks in a sorted run; see walk.pxd."""

from libc.string cimport memcmp

from everwrite.storage.sorted_run cimport run_find, run_read
from everwrite.util.coding cimport Slice, buffer_slice, slice_of


cdef int _search_run(Walk* walk, Slice edge, bint beyond) noexcept nogil:
    cdef Slice run = buffer_slice(&walk.run)
    cdef size_t before = walk.run_start
    cdef int status = run_find(run, &before, edge, &walk.record)
    if status < 0 or (status and not beyond):
        return status
    if not walk.reverse:
        return run_read(run, walk.record.end, &walk.record)
    return run_read(run, before if before < walk.record.start else run.size, &walk.record)


cdef int _step_back_in_run(Walk* walk) noexcept nogil:
    cdef Slice run = buffer_slice(&walk.run)
    cdef size_t end = walk.record.start
    cdef int status = run_read(run, walk.run_start if walk.run_start < end < run.size else run.size, &walk.record)
    while status > 0 and walk.record.end < end:
        status = run_read(run, walk.record.end, &walk.record)
    return status


cdef int walk_next_in_run(Walk* walk, Slice* rest) noexcept nogil:
    cdef size_t shared = walk.prefix.size
    cdef int status
    if not walk.started:
        walk.started = True
        status = _search_run(walk, buffer_slice(&walk.edge), walk.beyond_edge)
    elif walk.reverse:
        status = _step_back_in_run(walk)
    else:
        status = run_read(buffer_slice(&walk.run), walk.record.end, &walk.record)
    if status <= 0:
        return status
    cdef Slice name = walk.record.name
    if shared and (name.size < shared or memcmp(name.data, walk.prefix.data, shared) != 0):
        return 0
    rest[0] = slice_of(name.data + shared, name.size - shared)
    return 1
