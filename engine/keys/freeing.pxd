"""Deleting a large collection at once, and freeing its entries later.

A clear that leaves no live element of a collection only marks it as *cleared* in the head. The replicated state is that
of a completed clear; the mark and the entries that remain are local.

Thread safety: everything needs the keyspace's lock.
Invariants: each element of a cleared collection counts as what `reset_element` makes of it, and its index entries are
void. The collection has an entry in SPACE_FREEING. No element is stored into it before it is freed, nor into a map
whose field TTLs are cleared.
"""

from libc.stdint cimport uint8_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.join cimport Seen
from everwrite.crdt.state cimport Element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Reader, Slice

cdef enum:
    DEFERRED_ELEMENTS_MIN = 1000


# Make an element what a completed clear leaves of it: the floors of its counters. Returns whether there are any.
cdef bint reset_element(Element* element) noexcept nogil
# Mark those of the loaded key's collections in `mask` as cleared that are large and that `seen` removes entirely.
cdef int defer_clear(Keyspace keys, int mask, const Seen* seen) noexcept nogil
# As `defer_clear`, for a clear that the resets of a kind's increments precede in the change `dot`. They begin at
# `first`, and `parts` stands behind that one. 1: they are done, and `parts` stands on the clear; 0: apply them.
cdef int defer_resets(Keyspace keys, int kind, const uint8_t* first, Reader* parts, Dot dot) noexcept nogil
# Free what stands in the way of storing an element of a kind into the loaded key. The caller stores the head.
cdef int finish_clear(Keyspace keys, int kind) noexcept nogil
# Free about `limit` entries of cleared collections. Returns how many; fewer than `limit` when none are left.
# Within an `Attempt` it also ends at the first miss, and keeps what it has done.
cdef int op_free(Keyspace keys, int limit) noexcept nogil
# As `op_free`, for one collection of the key with this entry key. 0: none of them is cleared.
cdef int free_key(Keyspace keys, Slice entry_key, int limit) noexcept nogil
# Whether the head alone shows that a clear covers every write of a collection.
cdef bint clear_covers_context(Keyspace keys, int kind, const Seen* seen) noexcept nogil
