"""Notes a key's content before the override of a lost write can undo writes that it has not seen.

Such an override begins with a *notice*: a PART_SEEN with the change's own dot, and then the key's whole context.
A state keeps only the notice's timestamp, as `seen`. That has the bits NOTICE_MARK, to tell it from a session's.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport Change, Part
from everwrite.keys.keyspace cimport Keyspace


cdef enum:
    NOTICE_MARK = 0xFFE     # the lowest bit marks ordered writes


cdef inline bint has_notice_mark(uint64_t timestamp) noexcept nogil:
    return timestamp & NOTICE_MARK == NOTICE_MARK


# Call them before joining a PART_SEEN, or the state in `keys.theirs`, into the loaded key. OK or an error.
cdef int check_override_notice(Keyspace keys, const Change* change, const Part* part) noexcept nogil
cdef int check_overridden_state(Keyspace keys) noexcept nogil
