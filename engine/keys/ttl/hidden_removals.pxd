"""The parts of a delta that remove the loaded key's hidden writes; see hidden_writes.pxd.

Thread safety: needs the lock. Functions return a `Status`.
"""

from everwrite.keys.keyspace cimport Keyspace

cdef enum:
    NAMED_REMOVALS_BYTES = 64 << 10

# All of them, and whatever else the store has seen of the elements.
cdef int put_hidden_removals(Keyspace keys, bint with_register) noexcept nogil
cdef int put_hidden_string(Keyspace keys, bint with_register) noexcept nogil
# The elements' writes before their run's cut. Returns 1 if some remain.
cdef int put_cut_elements(Keyspace keys) noexcept nogil
