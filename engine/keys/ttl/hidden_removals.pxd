"""The parts of a delta that remove the loaded key's hidden writes; see hidden_writes.pxd.

Thread safety: needs the lock. Functions return a `Status`.
"""

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice

cdef enum:
    NAMED_REMOVALS_BYTES = 64 << 10
    TOTALS_MAX = 8      # of one origin: the first six and the last two. Those in between stay only while they show.

# All of them, and whatever else the store has seen of the elements.
cdef int put_hidden_removals(Keyspace keys, bint with_register) noexcept nogil
cdef int put_hidden_string(Keyspace keys, bint with_register, bint spares) noexcept nogil   # see `put_floor_list`
# Of the string or an element, before this origin adds a total beyond TOTALS_MAX. It loads another element.
cdef int put_surplus_total(Keyspace keys, int kind, Slice name) noexcept nogil
# The elements' writes before their run's cut. Returns 1 if some remain.
cdef int put_cut_elements(Keyspace keys) noexcept nogil
