"""Prefetching for pipelines.

A lookup in a large store misses the CPU cache twice, which takes longer than the rest of a command. Prefetching the
keys of several commands together overlaps their misses.
"""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.plain_requests cimport PLAIN_ARGUMENTS_MAX, plain_request
from everwrite.util.coding cimport Slice, slice_equal, slice_of

cdef enum:
    LOOKAHEAD_COMMANDS = 16
    REPEATS_MAX = 4     # a pipeline that begins with one key so often is taken to stay with it


cdef inline int look_ahead(Store store, const uint8_t* data, size_t size) noexcept nogil:
    """Prefetch the first argument of the next commands as a key. Returns how many it covered. Needs the lock."""
    cdef uint64_t hashes[LOOKAHEAD_COMMANDS]
    cdef Slice args[PLAIN_ARGUMENTS_MAX]
    cdef Slice last = slice_of(data, 0)
    cdef size_t at = 0, count = 0, used
    cdef int commands = 0, keys = 0, i
    while commands < LOOKAHEAD_COMMANDS:
        used = plain_request(data + at, size - at, args, &count)
        if used == 0:
            break
        at += used
        commands += 1
        if count > 1 and not slice_equal(args[1], last):
            last = args[1]
            hashes[keys] = store.keyspace.prefetch(last)
            keys += 1
        if commands == REPEATS_MAX and keys <= 1:
            return LOOKAHEAD_COMMANDS
    for i in range(keys):
        store.keyspace.prefetch_entry(hashes[i])
    return commands
