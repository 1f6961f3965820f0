"""Local updates of the loaded key: building a guarded delta, merging it and logging it.

Thread safety: needs the lock.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Row
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


# A local update of the loaded key: delta_begin, put_* parts into `delta`, delta_end.
cdef int delta_begin(Keyspace keys) noexcept nogil
cdef int delta_begin_delete(Keyspace keys) noexcept nogil  # of one that wins over concurrent, stamped updates
cdef int delta_end(Keyspace keys) noexcept nogil
cdef int put_large_register(Keyspace keys, Slice value) noexcept nogil

cdef int put_removals(Keyspace keys, int keep) noexcept nogil
cdef int put_resets(Keyspace keys, bint wins=*) noexcept nogil
cdef int put_element(
    Keyspace keys, int kind, Slice name, uint8_t flags, Slice value, int64_t total, bint removes
) noexcept nogil
# Write a tombstone to the key that `begin` named, whether or not anything is there; 1.
cdef int put_tombstone(Keyspace keys, bint may_win=*) noexcept nogil
cdef int remove_last_elements(Keyspace keys) noexcept nogil    # of the loaded key, as a whole change
# Remove what was observed of the key that `begin` named, as an eviction; 1.
cdef int put_eviction(Keyspace keys) noexcept nogil
# After the removal of a key was too large for one change: reset the increments of its elements in changes of their own,
# and load it again. Not within a group.
cdef int reset_increments(Keyspace keys, Slice key) noexcept nogil

cdef enum Restart:
    NO_RESTART, FULL_RESTART, SPARING_RESTART   # the last keeps the origin's earlier totals

cdef struct Total:
    int64_t whole
    uint64_t fraction
    int anew    # a `Restart`

# The `Restart` of this store's total, which is `row`, by its next increment. A change that restarts it has a floor of
# `zero` just below its own timestamp, so it does not matter who still has the old total.
cdef int restart_of(Keyspace keys, const Row* row, const Row* end) noexcept nogil
cdef bint begins_anew_in(Keyspace keys, size_t leaf) noexcept nogil  # the same, where there is no total of its own
cdef int delta_begin_total(Keyspace keys, bint anew) noexcept nogil
cdef int put_string_total(Keyspace keys, Total total) noexcept nogil   # a whole update
cdef int put_element_total(
    Keyspace keys, int kind, Slice name, int64_t total, int anew, int64_t zero, uint64_t fraction=*,
    const Dot* guard=*,     # an update that replicas must merge first
) noexcept nogil
cdef int sum_checked(int64_t a, int64_t b, int64_t* result) noexcept nogil
# This store's total after an integer increment. Fails if the live part of it would overflow.
cdef int next_total(Keyspace keys, const Row* rows, size_t size, int64_t amount, Total* total) noexcept nogil
# Whether the loaded key can be updated in place: anything but a string that is not a number.
cdef bint takes_updates(Keyspace keys) noexcept nogil
