"""What a store must apply before a change or a state, so that readers see no part of a transaction."""

from everwrite.crdt.clock cimport Vector
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice

# Cuts a valid body of changes in front of the first group that overwrites or removes an update which the store lacks,
# and returns the `Dependency`; None if there is no such group. Updates of the stores `waived` do not count.
# Needs the lock.
cdef object cut_at_dependency(Keyspace keys, Slice* body, waived)
# As `Store.transaction_positions`.
cdef dict positions_of_transactions(Keyspace keys, states)
# True only if `cut_at_dependency` finds nothing in any store that has applied at least `applied`. Needs no lock.
cdef bint is_independent(Slice body, const Vector* applied) noexcept nogil
