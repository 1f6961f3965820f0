"""What native code knows about each kind: the columns of `kinds.KINDS`, and the forms of elements."""

from libc.stdint cimport uint64_t

from everwrite.util.coding cimport Slice

# Constant masks, in which bit k stands for kind k.
cdef int TYPE_KINDS
cdef int KINDS_WITH_ROWS
cdef int JOINED_KINDS
cdef int RANKED_KINDS
cdef int DEFERRED_KINDS

cdef bint is_type_kind(int kind) noexcept nogil
cdef uint64_t packed_elements_max(int kind) noexcept nogil
cdef bint element_name_fits(int kind, Slice name) noexcept nogil
cdef bint element_value_fits(int kind, Slice value) noexcept nogil
# Whether a key holds a kind while this element of it is alive: of a bounded counter, only its creations tell.
cdef bint element_counts(int kind, Slice name) noexcept nogil
