"""Reading a key's elements, whether they are packed into its head or entries of their own.

The cursor is a `Walk`, whose `walk_next` returns the elements' names. Append to its `prefix` and `edge` to narrow it.
It stays valid when the head changes or goes away, but need not show later updates. It may return dead elements.

Thread safety: needs the keyspace's lock.
"""

from everwrite.crdt.state cimport Element, Head
from everwrite.storage.lsm cimport Lsm, Pin
from everwrite.storage.walk cimport Walk
from everwrite.util.coding cimport Buffer, Slice


# Point a prepared walk at the elements of a kind, also at those that a cleared collection has left. OK or ERR_MEMORY.
cdef int aim_at_elements(Walk* walk, Lsm lsm, Slice key, const Head* head, int kind) noexcept nogil
# The same for the order of a sorted set, whose names are a sortable score and a live member. OK or an error.
cdef int aim_at_order(Walk* walk, Lsm lsm, Slice key, const Head* head) noexcept nogil
# Decode the element that the walk stands on. Its values are valid until the walk moves. OK or ERR_CORRUPT.
cdef int walk_element(const Walk* walk, Lsm lsm, Element* element) noexcept nogil
# Look up one element: 1, 0 and an empty element, or an error. `entry` is scratch space, and `pin` keeps the values.
# `head` may be NULL for a kind that is never packed.
cdef int find_element(
    Lsm lsm, Slice key, Head* head, int kind, Slice name, Buffer* entry, Pin* pin, Element* element
) noexcept nogil
