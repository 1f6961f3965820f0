"""Storing the loaded key's elements: a small collection in its head, and a larger one as entries of their own.

The choice is local. Changes, shared states and digests are the same either way. A collection that outgrows the limits
*spills* into entries, and is packed again only when it is known to have none. A key has one packed collection at most.

Invariant: a packed collection has no entries, neither of elements nor of their order or ranks.
Thread safety: needs the lock. The caller stores the head afterwards.
"""

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.join cimport Seen
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Reader


# Copy the pack out of the stored head, before that or the pack changes. OK or ERR_MEMORY.
cdef int own_pack(Keyspace keys) noexcept nogil
# Before a change of `size` bytes is merged into a collection: pack that if it is new.
cdef void choose_packing(Keyspace keys, int kind, size_t size) noexcept nogil
# Merge the leading `parts` of the change `dot` into the empty pack, as far as they add elements in ascending order and
# fit. The result is that of merging them one by one. Returns how many it has consumed, or an error.
cdef int fill_pack(Keyspace keys, Dot dot, bint yields, Reader* parts) noexcept nogil
# Store the loaded element, or remove it if it is empty. `grows`: it has become live. OK or an error.
cdef int store_element(Keyspace keys, int kind, bint grows) noexcept nogil
# Move the packed elements into entries. With `salvaging`, those that have one keep it. OK or an error.
cdef int spill_pack(Keyspace keys, bint salvaging) noexcept nogil
# Empty the pack at once, if the head shows that a clear removes all elements of the key. Returns whether it did.
cdef bint clear_pack(Keyspace keys, int mask, const Seen* seen) noexcept nogil
