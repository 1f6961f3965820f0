"""States of keys in parts; see parts.pyx for why a part isn't joined by itself.

Invariant: the bytes that wait are those received, never in proportion to a number that was only announced.
"""

from libc.stdint cimport int64_t, uint8_t

from everwrite.storage.lsm cimport Lsm
from everwrite.util.coding cimport Slice


cdef class PartStore:
    cdef dict waiting                   # (scope, key, name, count) -> PartialState
    cdef list forgotten                 # scopes of states that were given up; the owner clears it
    cdef size_t bytes

    cdef object take(self, object scope, Slice body)
    cdef object forget(self, object named)
    cdef bint waits(self, object scope) except -1


cdef list part_slices(const uint8_t* data, size_t size, bint groups)
# Make ready for a valid part, with a spool in the folder of `lsm` that holds up to `memory_max` bytes without a file.
# Returns the state's bytes so far; 0 for a repeat.
cdef int64_t expect_part(PartStore store, scope, Slice body, Lsm lsm, size_t memory_max, int64_t now_ms) except -1
