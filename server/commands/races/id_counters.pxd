"""Tells counters that issue ids from those that only count, whose concurrent increments are harmless.

A counter issues ids if its name says so, or if several results in a row were each used, before the next increment,
after the same prefix in the name of a new key. The tables are direct-mapped caches.
"""

from libc.stdint cimport uint64_t

from everwrite.util.coding cimport Slice

cdef enum:
    ID_COUNTERS = 1024


cdef struct IdCounter:
    uint64_t cell
    uint64_t result         # of its last increment
    uint64_t timestamp
    uint64_t used           # the last result that was found in a name
    uint64_t stem           # the hash of what preceded it there
    int streak


cdef struct IdCounters:
    # All zero is empty.
    IdCounter by_cell[ID_COUNTERS]
    IdCounter* by_result[ID_COUNTERS]
    uint64_t newest         # the timestamp of the last increment


# Record an increment. Returns whether the counter issues ids.
cdef bint note_increment(
    IdCounters* counters, uint64_t cell, Slice name, uint64_t result, uint64_t timestamp
) noexcept nogil
# Record a new key. Returns the counter that this shows to issue ids, or NULL.
cdef const IdCounter* note_written_name(IdCounters* counters, Slice key, uint64_t timestamp) noexcept nogil
