"""Sets and maps, and what all collections share. keyspace.pxd has the conventions of `op_*` functions."""

from libc.stdint cimport int64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef int op_set_add(Keyspace keys, Slice key, const Slice* elements, size_t count, int64_t* added) noexcept nogil
cdef int op_set_contains(Keyspace keys, Slice key, Slice element) noexcept nogil  # 1, 0
cdef int loaded_set_contains(Keyspace keys, Slice element) noexcept nogil  # the same for the set that it has loaded
# Take out elements of a set, fields of a map, ...; *removed: how many were there
cdef int op_remove_elements(
    Keyspace keys, Slice key, int kind, const Slice* names, size_t count, int64_t* removed
) noexcept nogil
# How many elements are alive of a set, fields of a map, ...
cdef int op_cardinality(Keyspace keys, Slice key, int kind, int64_t* count) noexcept nogil

# pairs: field, value, field, value ...; count is the number of pairs
cdef int op_map_set(Keyspace keys, Slice key, const Slice* pairs, size_t count, int64_t* added) noexcept nogil
cdef int op_map_get(Keyspace keys, Slice key, Slice field, Slice* value) noexcept nogil  # 1, 0
cdef int op_map_increment(Keyspace keys, Slice key, Slice field, int64_t amount, int64_t* result) noexcept nogil
