"""The byte order of slices, for `qsort` and `bsearch`."""

from everwrite.util.coding cimport Slice, slice_compare


cdef inline int compare_slices(const void* left, const void* right) noexcept nogil:
    return slice_compare((<const Slice*>left)[0], (<const Slice*>right)[0])
