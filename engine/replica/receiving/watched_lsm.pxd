"""A store's map, which notes the writes to the entries of some keys. Thread safety: as the map's."""

from everwrite.storage.lsm cimport Lsm
from everwrite.util.coding cimport Buffer, Slice


cdef struct KeyWatch:
    KeyWatch* following
    Slice head_key          # space byte and key
    Buffer written          # as slices, the keys of the written entries of elements and their indexes
    bint head_written       # unless by keys/fast_path.pyx
    bint lost               # the key was purged or rolled back, or `written` has overflowed


cdef class WatchedLsm(Lsm):
    cdef KeyWatch* watches

    cdef void add_watch(self, KeyWatch* watch, Slice head_key) noexcept nogil
    cdef void remove_watch(self, KeyWatch* watch) noexcept nogil        # idempotent
