"""The format of a packed collection: a header, and a sorted run with one record for each element.

docs/internals/formats/state.md shows the bytes. Most elements are one write of the origin in the header, and store only
the difference of their timestamp.
"""

from libc.stdint cimport uint8_t

from everwrite.crdt.state cimport PACK_HEADER, Element, Pack
from everwrite.storage.sorted_run cimport RunRecord
from everwrite.util.coding cimport Buffer, Slice

cdef enum:
    PACK_BYTES_MAX = 3072       # every update of the key copies the pack


cdef inline bint pack_may_have_rows(Slice pack) noexcept nogil:
    return pack.size != 0 and pack.data[PACK_HEADER - 1] != 0


# As `run_find`. Searches in ascending order continue from each other.
cdef int pack_find(Pack* pack, Slice name, RunRecord* record) noexcept nogil
cdef int pack_decode(const uint8_t* header, Slice value, Element* element) noexcept nogil  # as `element_decode`
# Append the value of an element's record to `into`, and make the header of `pack` fit it. OK or ERR_MEMORY.
cdef int pack_encode(Buffer* pack, const Element* element, Buffer* into) noexcept nogil
