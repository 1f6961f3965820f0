"""Changing parts of a string. keyspace.pxd has the conventions of `op_*` functions.

An edit is a write of the whole register, and conflicts as one. For a large string the change holds only the patches.
A store that has another value than the one they apply to fails the guard, and pulls the key's state.
"""

from libc.stdint cimport int64_t

from everwrite.crdt.change cimport Patch
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef struct Edit:
    Slice key
    Slice value            # as it is now; empty for a missing key
    int64_t deadline_ms    # which the edit keeps
    bint patchable         # the change may hold the patches alone


# Read the string, as `op_get` does.
cdef int op_edit_begin(Keyspace keys, Slice key, Edit* edit) noexcept nogil
# Write the patches, in order, with no other operation since `op_edit_begin`. They must not lie in `edit.value`.
# The new size, or an error.
cdef int op_edit_end(Keyspace keys, const Edit* edit, const Patch* patches, size_t count) noexcept nogil
