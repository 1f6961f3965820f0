"""The format of a packed collection: a header, and a sorted run with one record for each element.

docs/internals/formats/state.md shows the bytes. Most elements are one write of the origin in the header, and store only
the difference of their timestamp.
"""

from libc.stdint cimport uint8_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport PACK_HEADER, Element, Pack
from everwrite.storage.sorted_run cimport RunRecord
from everwrite.util.coding cimport Buffer, Slice, put_bytes, put_slice, put_u8, put_u64, put_varint

cdef enum:
    PACK_BYTES_MAX = 3072       # every update of the key copies the pack


cdef inline bint pack_may_have_rows(Slice pack) noexcept nogil:
    return pack.size != 0 and pack.data[PACK_HEADER - 1] != 0


cdef inline int pack_append(Buffer* pack, Dot dot, Slice name, Slice value) noexcept nogil:
    """Append the greatest name to a pack that is empty, or holds only writes with this dot. OK or ERR_MEMORY."""
    if pack.size == 0 and (put_u64(pack, dot.origin) or put_u64(pack, dot.timestamp) or put_u8(pack, 0)):
        return -1
    return put_slice(pack, name) or put_varint(pack, 1 + value.size) or put_u8(pack, 1) or put_bytes(
        pack, value.data, value.size
    )


# As `run_find`. Searches in ascending order continue from each other.
cdef int pack_find(Pack* pack, Slice name, RunRecord* record) noexcept nogil
cdef int pack_decode(const uint8_t* header, Slice value, Element* element) noexcept nogil  # as `element_decode`
# Append the value of an element's record to `into`, and make the header of `pack` fit it. OK or ERR_MEMORY.
cdef int pack_encode(Buffer* pack, const Element* element, Buffer* into) noexcept nogil
