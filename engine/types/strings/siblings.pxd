"""Registers of buckets that keep concurrent writes. keyspace.pxd has the conventions of `op_*` functions."""

from libc.stdint cimport int64_t

from everwrite.crdt.clock cimport Vector
from everwrite.crdt.state cimport KIND_MULTI, KIND_STRING, Head, head_kind
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


# All siblings of a key in `element`, oldest first; their number.
cdef int op_siblings(Keyspace keys, Slice key) noexcept nogil
cdef int one_sibling(Keyspace keys, Slice key, Slice* value) noexcept nogil  # as op_get
# As op_set; replaces what `seen` covers, NULL: all that is here. ERR_GUARD: it names what this store lacks.
cdef int op_sibling_write(
    Keyspace keys, Slice key, Slice value, int flags, int64_t deadline_ms, const Vector* seen, Slice* old, bint* found
) noexcept nogil


cdef inline bint shows_siblings(const Head* head) noexcept nogil:
    return head_kind(head) == KIND_MULTI


cdef inline bint acts_as_string(Keyspace keys, int kind) noexcept nogil:
    """Where there are policies, a multi-value register is the siblings of a string."""
    return kind == KIND_STRING or (kind == KIND_MULTI and keys.has_policies)
