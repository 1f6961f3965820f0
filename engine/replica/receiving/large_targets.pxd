"""Finds the small changes and states whose merge would visit all entries of a large key that this store holds.

A store that joins in steps frees a deleted collection before a change writes to it again. It joins such a state as it
does a large one. Thread safety: these functions need the store's lock.
"""

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.receiving.large_join cimport LargeJoins
from everwrite.util.coding cimport Slice


# Whether a change stores an element into a cleared collection: 1, 0 or an error. It may load the key.
cdef int stores_into_cleared(Keyspace keys, const Change* change) noexcept nogil
# Free the small cleared collections into which a valid group stores elements. 1: a large one is left; 0; or an error.
cdef int awaits_freeing(Keyspace keys, Slice group) noexcept nogil
# The `Joining` that frees those collections. Its steps take the lock.
cdef object freeing_steps(Keyspace keys, Slice group)
# Whether a valid state has elements, and its key here a large or a cleared collection. Never for a part.
cdef bint sweeps_large_key(Keyspace keys, Slice state) except -1
# Append those of a valid body's states whose join can be deferred to `sweeps`, as (key, state). Returns the body of the
# other states, or None if that is all of them.
cdef bytes set_aside_sweeps(LargeJoins joins, Slice body, list sweeps)
