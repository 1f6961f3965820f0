"""The updates that repair expiry conflicts, and what they are built from. expiry_conflicts.pxd says when each is made.

Thread safety: everything needs the lock and the GIL, and works on the loaded key.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.clock cimport Dot
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice

cdef enum:
    LATE_MS = 2000               # an older change is part of a backlog


cdef class Repair:
    cdef bytes key
    cdef dict writers            # by origin whose backlog it waits for, when the conflict arrived (Unix ms)
    cdef bint is_unfinished      # the last `run` has made only a step of a large repair

    # Update the key, which `begin` has loaded; the number of changes made.
    cdef int run(self, Keyspace keys) except -1
    cdef size_t content_bytes(self) except? 0       # in memory


cdef class Leftovers(Repair):
    cdef object parts            # a `ScratchMap`: by its number, the encoded parts of each change
    cdef Dot deleted             # the key's newest winning delete at the time of the plan

    cdef bint is_defeated(self, Keyspace keys) noexcept     # by a winning delete since then
    cdef int plan(self, Keyspace keys, changes) except -1     # the number of `changes`


cdef bint load_their_head(Keyspace keys, const Change* change) noexcept nogil   # of a full state, into `keys.theirs`
# Some of the `entries_of` a collection from the name `start` on, and the name of the next one or None.
cdef tuple page_of_entries(Keyspace keys, int kind, bytes start)

cdef uint64_t last_own_update(Keyspace keys) noexcept nogil     # its timestamp; 0: it is stable, or there is none
cdef bint has_unstable_updates(Keyspace keys) noexcept nogil     # of this store

cdef list own_increment_removals(Keyspace keys, list names)


cdef inline bint is_own(Keyspace keys, uint64_t origin) noexcept nogil:
    return origin >> 16 == keys.own_origin >> 16


cdef inline bint is_late(Keyspace keys, const Change* change) noexcept nogil:
    """A state has timestamp 0, and so always is."""
    return <int64_t>(change.dot.timestamp >> 16) < keys.clock.now_ms() - <int64_t>LATE_MS


cdef inline int checked(Keyspace keys, int status) except -1:
    if status < 0:
        keys.errors.check(status)
    return status


cdef inline bytes copied(Slice data):
    return data.data[: data.size] if data.size else b""
