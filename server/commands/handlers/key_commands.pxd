"""Commands on keys of any type, and the few on the connection that need no Python."""

from libc.stdint cimport int64_t

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice


# Whether TYPE replies `name`, in any case, for a Kind.
cdef bint is_type_name(Slice name, int kind) noexcept nogil

# As `op_delete_unseen`, and WATCH ignores it.
cdef int delete_unseen(Store store, Call* call, Slice key) noexcept nogil
# As `op_delete`. If that exceeds the command's own group of changes, the group ends here, and a new one follows.
cdef int delete_key(Store store, const Call* call, Slice key) noexcept nogil

cdef void run_deadline(Store store, Call* call) noexcept nogil
# The estimate of MEMORY USAGE, from `samples` elements (0: all). A Status when negative.
cdef int64_t stored_key_bytes(Store store, Slice key, int kind, int64_t samples) noexcept nogil
cdef const char* type_name_of(int kind) noexcept nogil
