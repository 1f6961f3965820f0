"""Repairs by key, oldest key first, in bounded memory. Those that do not fit wait in nameless files.

A repair that the table returns stays valid until the next `put`; `put` it again after changing it.

Thread safety: needs the store's lock and the GIL.
"""

cimport cython
from libc.stdint cimport uint64_t


@cython.final
cdef class RepairTable:
    cdef object held            # an OrderedDict: by key, its repairs and their bytes
    cdef size_t held_bytes
    # Two `ScratchMap`s. The keys in them are older than those in `held`, except `oldest`.
    cdef object spilled         # by key, its number and its pickled repairs
    cdef object order           # by number, the key
    cdef uint64_t next_number
    cdef bytes oldest           # a key that `first` has loaded again, or None

    cdef list get(self, bytes key)                      # empty if it has none
    cdef int put(self, bytes key, list repairs) except -1   # an empty list removes the key
    cdef bytes first(self)                              # None if the table is empty

    cdef int _spill(self, bytes key, list repairs) except -1
    cdef list _load(self, bytes key, bytes stored)
