"""The loaded key's elements: joined one by one, and stored by packing.pxd.

Thread safety: everything needs the keyspace's lock.
Invariants: an element without dots and rows has no entry, nor has an amount of a bounded counter whose creation has
none; a kind that has an entry has a collection in the head; the collection's count is the number of the kind's live
elements. A cleared collection's entries are not its elements; see freeing.pxd.
"""

from libc.stdint cimport int64_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.join cimport Seen
from everwrite.crdt.state cimport Element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk
from everwrite.util.coding cimport Buffer, Reader, Slice


# An element that is alive as somebody would write it anew: its name and value, each with its length before it. Of
# joined kinds one such pair a write.
cdef int put_written(int kind, Slice name, const Element* element, Buffer* into) noexcept nogil
# The same for the next element of a walk, which is then in `their_element`: 1 and its name, 0 at the end, or an error.
cdef int put_next_written(Keyspace keys, int kind, Walk* walk, Slice* name, Buffer* into) noexcept nogil

cdef int spell_out_context(Keyspace keys) noexcept nogil  # raises the loaded head's rows to its context
# As far as that is needed to have the loaded key's elements in its context: while a leaf was filled, collection may
# have left out rows for which the horizon doesn't speak any more.
cdef int cover_elements(Keyspace keys) noexcept nogil
# Of the loaded key, all that it holds of a kind, as `put_written` puts it. 1; 0 and nothing when that is over
# `limit` bytes; or an error. A `whole` kind gives its `put_held`.
cdef int kind_content(Keyspace keys, int kind, size_t limit, Buffer* into) noexcept nogil
cdef int encode_state(Keyspace keys, Buffer* into, Dot dot) noexcept nogil  # the loaded key, whole

# With NULL for `seen`, `their_element` replaces the loaded one.
cdef int merge_element(Keyspace keys, int kind, bint present, const Seen* seen) noexcept nogil
cdef int sweep_kinds(Keyspace keys, int mask, const Seen* seen, const Slice* parts) noexcept nogil

# The two halves of `encode_state`. Elements are appended from `place` on, while `into` is below `size_max`. A place is
# a kind's byte and a name; NULL or empty: the first. 1 if an element is left, which `place` then names; 0; or an error.
cdef int encode_head(Keyspace keys, Buffer* into, Dot dot) noexcept nogil
cdef int encode_elements(Keyspace keys, Buffer* into, Buffer* place, size_t size_max, int mask=*) noexcept nogil


cdef enum:
    SWEPT_ELEMENT_COST = 128    # what an element takes of a budget, beside its bytes

cdef struct StateCursor:
    # Two positions in a full state's parts. An element may have a side at each; see ttl/hidden_writes.pxd.
    Reader shown
    Reader hidden


# Join the elements of one kind with `theirs`, a full state's parts (NULL: a clear), from the name in `place` (NULL: the
# first) on. 1 if `budget` bytes are used up first: `theirs` and `place` then tell where to go on. 0, or an error.
cdef int sweep_some(
    Keyspace keys, int kind, const Seen* seen, StateCursor* theirs, Buffer* place, int64_t budget
) noexcept nogil
