"""Containers for millions of items; see containers.pyx."""

cimport cython


@cython.final
cdef class SplitDict:
    cdef readonly list parts

    cdef dict _part(self, key)
    cpdef get(self, key)
    cpdef pop(self, key)


cpdef list untracked_list()
