"""Finds out that a union, intersection or difference will exceed its limit before its members are copied."""

from everwrite.keys.keyspace cimport Keyspace
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice


cdef enum Operation:
    INTERSECTION
    UNION
    DIFFERENCE


# OK, or an error: `refuse_result` if the result for these sets and sorted sets cannot fit. The members are measured
# only if a sample suggests that, so a handler also has to stop once what it has collected is too large.
cdef int check_algebra_size(
    Keyspace keys, Call* call, int operation, const Slice* names, size_t count, bint stores
) noexcept nogil
