"""Which part of all keys a store holds; see holdings.pyx.

Invariants: what is held of a key in an unfilled leaf is right, as far as it goes; a leaf is unfilled before
anything is taken out of it; both are in the log before they are done.
"""

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer, Reader, Slice

cdef enum Holding:
    FILLED = 0
    UNFILLED = 1
    LEFT = 2               # unfilled, and purged


# OK, ERR_DECODE (not a set of so many partitions), or ERR_MEMORY
cdef int mark_partitions(Keyspace keys, int what, int bits, Slice bitmap) noexcept nogil
cdef int put_purged_key(Buffer* frame, Slice key) noexcept nogil  # appends to a FRAME_PURGE; not 0: out of memory
cdef int next_purged_key(Reader* r, Slice* key) noexcept nogil  # 1, 0 at the end, or ERR_DECODE
cdef int forget_key(Keyspace keys, Slice key) noexcept nogil  # 1 it was there, 0, or an error
cdef int forget_keys(Keyspace keys, Slice names) noexcept nogil  # the content of a FRAME_PURGE
cdef object unfilled_partitions(Keyspace keys, int bits)           # as `Store.unfilled_partitions`
