"""The loaded key's elements: each an entry of its own, loaded, joined and stored one by one.

Thread safety: everything needs the keyspace's lock.
Invariants: an element without dots and rows has no entry, nor has an amount of a bounded counter whose creation has
none; a kind that has an entry has a collection in the head; the collection's count is the number of the kind's live
elements.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport Part
from everwrite.crdt.clock cimport Dot, Vector
from everwrite.crdt.join cimport Seen
from everwrite.crdt.partitions cimport LeafSet
from everwrite.crdt.state cimport Element, Head
from everwrite.storage.lsm cimport Lsm, Pin
from everwrite.storage.walk cimport Walk
from everwrite.util.coding cimport Buffer, Reader, Slice


cdef enum:
    # Kinds whose elements show something of all their writes: multi-value, max and min registers, HyperLogLogs. Bit k
    # stands for kind k.
    JOINED_KINDS = 0x01D0


# An element that is alive as somebody would write it anew: its name and value, each with its length before it. Of
# joined kinds one such pair a write.
cdef int put_written(int kind, Slice name, const Element* element, Buffer* into) noexcept nogil


cdef class ElementStore:
    cdef Lsm lsm
    cdef Head head                      # of the key that `load` or `begin` named
    cdef Vector horizon                 # what every member is known to hold: part of every key's context
    cdef Vector nothing
    cdef LeafSet unfilled               # leaves of which this store may lack anything: there, the horizon says nothing
    cdef Buffer key                     # its entry key: space byte + key
    cdef Head theirs
    cdef Element element
    cdef Element their_element
    cdef Pin element_pin
    cdef Buffer creation_key            # see `_is_ended`
    cdef Buffer element_key
    cdef Buffer encoded
    cdef uint64_t conflicts_add_remove

    cdef Slice loaded_key(self) noexcept nogil
    cdef int load_element(self, int kind, Slice name) noexcept nogil      # into `element`; of the loaded key
    cdef Slice element_name(self) noexcept nogil                          # of `element_key`, borrowed
    # A walk along the loaded key's elements of a kind. OK, or an error; walk_free is due in either case.
    cdef int walk_elements(self, int kind, Walk* walk) noexcept nogil
    # The loaded key's context is that of its rows and the horizon: what collection dropped counts as seen. But not in
    # leaves that aren't filled: what isn't there may never have come.
    cdef const Vector* background(self) noexcept nogil                    # what it has beside the rows
    cdef uint64_t key_context(self, uint64_t origin) noexcept nogil
    cdef int spell_out_context(self) noexcept nogil                       # raises the loaded head's rows to it
    # As far as that is needed to have the loaded key's elements in its context: while a leaf was filled, collection may
    # have left out rows for which the horizon doesn't speak any more.
    cdef int cover_elements(self) noexcept nogil
    cdef int _cover(self, uint64_t origin, uint64_t timestamp) noexcept nogil
    cdef int _cover_element(self, const Element* element) noexcept nogil
    # Of the loaded key, all that it holds of a kind, as `put_written` puts it. 1; 0 and nothing when that is over
    # `limit` bytes; or an error. Of a bounded counter there is nothing: its amounts are those of stores.
    cdef int content(self, int kind, size_t limit, Buffer* into) noexcept nogil
    cdef int encode_state(self, Buffer* into, Dot dot) noexcept nogil     # the loaded key, whole

    # What is derived from elements (counts aside) and kept locally: overridden by the layers that have some.
    # `element` holds the element before, and again after a join that changed it (but no values any more: storing it may
    # have overwritten them; `encoded` has them while the element is alive); `element_key` is its entry's key.
    cdef int element_before(self, int kind, bint live) noexcept nogil
    cdef int element_after(self, int kind, bint live) noexcept nogil
    cdef int merge_element(self, int kind, bint present, const Seen* seen) noexcept nogil
    cdef int sweep_kinds(self, int mask, const Seen* seen, const Slice* parts) noexcept nogil
    cdef int _sweep(self, int kind, const Seen* seen, const Slice* parts) noexcept nogil
    # Whether `element_key` names an amount of a bounded counter whose creation is gone: 1, 0, or an error.
    cdef int _is_ended(self, int kind) noexcept nogil
    cdef int _encode_shared_head(self) noexcept nogil
    cdef int _next_of_kind(self, Reader* r, int kind, Part* part) noexcept nogil
