"""The garbage collection horizon of each key. Immutable, and so thread-safe; its vectors live as long as it does."""

cimport cython
from cpython.object cimport PyObject

from everwrite.crdt.clock cimport Vector
from everwrite.util.coding cimport Slice


cdef struct HorizonScope:
    PyObject* keys      # a KeyFilter
    Vector vector


@cython.final
cdef class Horizon:
    cdef Vector base                    # `common`
    cdef Vector top                     # `highest`
    cdef readonly dict scopes
    cdef list filters                   # owns those of `scope_at`
    cdef HorizonScope* scope_at
    cdef size_t scope_count

    cdef const Vector* of_key(self, Slice key) noexcept nogil           # of a stored user key
    cdef const Vector* of_entry(self, Slice entry_key) noexcept nogil   # of the entry key of a head
