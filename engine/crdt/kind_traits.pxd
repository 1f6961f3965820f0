"""The table of kinds, as far as the codecs need it. keys/data_type.pxd has its other operations.

`types/table.pyx` fills it when the engine is imported. It is constant afterwards.
"""

from everwrite.crdt.state cimport KIND_LAST, MAX_KEY, MAX_VALUE, Element, Tally
from everwrite.util.coding cimport Slice


cdef struct KindTraits:
    # A type names the flags that it has in `traits`.
    bint counters           # elements may have increments
    bint decimal            # and those may have fractions
    bint conditions         # a write may end with a `WriteCondition`
    bint joined             # an element shows something of all its concurrent writes
    bint expiring           # elements may have TTLs; see field_expiry.pxd
    bint ttls               # the elements are those TTLs, of the type of which the kind is a part
    bint named              # commands name the elements: any name fits and counts, and none depends on another
    bint coalesced          # a script's updates of different elements may share a dot; see coalescing.pxd
    bint scored             # elements show scores, and have an index by score; see keys/order_index.pxd
    bint positional         # names hold positions (positions.pxd), and ranks follow the names
    bint indexed            # it needs `before_join` and `reindex`
    bint ranked             # it may have entries in SPACE_RANK
    bint summary            # the first element, named b"\0", describes the others. It is counted with them.
    bint large              # it has any number of elements: they are freed in the background, and read in pages
    bint whole              # its content is not its elements, which depend on each other; see `read_whole`
    bint rights             # the elements belong to single stores, so no other store can write them anew
    bint replaced           # a write replaces the whole value: the string, and the register that holds its siblings
    bint listed             # the events of the feed list its elements
    bint nested             # the events of the feed give the edited parts of one value; see `edited_values`
    bint raw                # the feed of a live export has its elements as they are stored
    bint computed           # `value` applies the TTL, so the feed restates it when that changes
    bint tallied            # the head keeps the sum of its elements' `tally`
    bint hidden             # its elements are what is left of ended lifetimes: no reader sees them, and no type shows
    bint recent             # a store that has it needs manifest version 4
    # From the type's attributes of the same name.
    int value_bytes         # of an element's write; -1: any number
    int packed_max          # live elements up to which it is packed; below `ranks.RANKED_FROM`
    int type_kind           # the kind itself, or the type of which it is a part


cdef class KindFormat:
    cdef readonly int kind

    # Whether a change may have such an element. They are called for every part, and must not read the store.
    cdef bint name_fits(self, Slice name) noexcept nogil
    cdef bint value_fits(self, Slice value) noexcept nogil
    cdef int format_of(self, Slice name) noexcept nogil     # the kind whose values and rows the element has
    cdef bint counts(self, Slice name) noexcept nogil       # whether the key exists while this element is alive
    cdef bint is_item(self, Slice name) noexcept nogil      # whether it is a user's data, and not bookkeeping
    cdef Tally tally(self, Slice name, const Element* element) noexcept nogil   # if `tallied`; zero without writes


cdef KindTraits TRAITS[256]                 # any byte is a valid index
cdef void* DATA_TYPES[KIND_LAST + 1]        # each a `DataType`
cdef int TYPE_KINDS                         # bit k: kind k is no part of another type
cdef int SKETCH_KINDS                       # bit k: kind k names a `sketch`
cdef int install_kinds(tuple kinds) except -1


cdef inline bint is_type_kind(int kind) noexcept nogil:
    return TRAITS[kind].type_kind == kind


cdef inline bint is_paged_kind(int kind) noexcept nogil:
    return TRAITS[kind].large and not TRAITS[kind].whole


cdef inline bint is_summary(int kind, Slice name) noexcept nogil:
    return TRAITS[kind].summary and name.size == 1 and name.data[0] == 0


# These run for every element of every change, so the most common kinds need no call.
cdef inline bint element_name_fits(int kind, Slice name) noexcept nogil:
    return name.size <= MAX_KEY if TRAITS[kind].named else (<KindFormat>DATA_TYPES[kind]).name_fits(name)


cdef inline bint element_value_fits(int kind, Slice value) noexcept nogil:
    cdef int size = TRAITS[kind].value_bytes
    if TRAITS[kind].named and (value.size <= MAX_VALUE if size < 0 else value.size == <size_t>size):
        return True
    return (<KindFormat>DATA_TYPES[kind]).value_fits(value)


cdef inline Tally element_tally(int kind, Slice name, const Element* element) noexcept nogil:
    return (<KindFormat>DATA_TYPES[kind]).tally(name, element) if TRAITS[kind].tallied else Tally(0, 0, 0)


cdef inline void tally_replace(Tally* total, Tally before, Tally after) noexcept nogil:
    total.items += after.items - before.items
    total.size += after.size - before.size
    total.marks |= after.marks


cdef inline bint element_counts(int kind, Slice name) noexcept nogil:
    return TRAITS[kind].named or (<KindFormat>DATA_TYPES[kind]).counts(name)
