"""Sets of stored keys, defined by database, regional instance and bucket. Immutable, and so thread-safe."""

cimport cython

from everwrite.crdt.buckets cimport Buckets
from everwrite.util.coding cimport Slice


@cython.final
cdef class KeyFilter:
    cdef readonly tuple prefixes        # ascending, beginning with the empty one
    cdef readonly tuple tags            # ascending, beginning with OTHER_TAG and 0
    cdef bytes members                  # a byte for each class: by prefix, then tag, then database number
    cdef const unsigned char* member_at
    cdef Buckets buckets
    cdef int* tag_at
    cdef int tag_count

    # Of a stored key. A record of EW.ONCE or of late writes counts as the key that it names.
    cdef bint has(self, Slice key) noexcept nogil
    # Of the entry key of a head. System entries are in no filter.
    cdef bint has_entry(self, Slice entry_key) noexcept nogil


# None for no bytes. Raises ValueError.
cdef KeyFilter decode_filter(bytes encoded)
