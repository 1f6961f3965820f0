"""Edits of the loaded key's lifetime record, and the clean-up that keeps it small.

An edit marks the entries that it replaces in `keys.head`, and holds new ones in `keys.theirs`, until `end_edit`.
Invariant: the number of an origin's entries does not grow with the key's lifetimes.

Thread safety: needs the lock. Functions that return an int return a `Status`.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.clock cimport Dot, vector_covers
from everwrite.crdt.state cimport TtlEntry
from everwrite.keys.keyspace cimport Keyspace


cdef struct RecordEdit:
    Dot dot
    int64_t now_ms
    uint64_t stable         # the store has all updates up to this timestamp
    int actions             # each a `LifetimeAction`
    bint ends_content       # no write of the key is left, apart from those of kept runs and of the register
    bint ends_register
    bint names_others       # it may name the unstable entries of other origins, and so wait for them
    bint summarizes_all     # it leaves no unused TTL
    bint has_barrier
    int64_t forgets_upto    # no concurrent write can need the TTLs up to this time
    int status


cdef inline bint is_stable_dot(Keyspace keys, Dot dot) noexcept nogil:
    return dot.origin == 0 or vector_covers(keys.key_horizon(), dot.origin, dot.timestamp)


cdef int begin_edit(Keyspace keys, RecordEdit* edit, Dot dot) noexcept nogil
cdef TtlEntry* add_entry(Keyspace keys, RecordEdit* edit, int role, Dot life, int64_t until) noexcept nogil
cdef void replace_all(Keyspace keys, int roles) noexcept nogil
# A *barrier* is a tick that marks a removal of hidden writes, or a TTL that has joined lifetimes with different ends.
# No lifetimes are united until all members have it. Until they have a removal, changes name each entry that they mean.
cdef void add_barrier(Keyspace keys, RecordEdit* edit, bint is_removal) noexcept nogil
cdef bint has_unstable_barrier(Keyspace keys, bint of_removal) noexcept nogil
cdef void drop_unused_entries(Keyspace keys, RecordEdit* edit) noexcept nogil
cdef int end_edit(Keyspace keys, RecordEdit* edit, bint even_if_empty) noexcept nogil
