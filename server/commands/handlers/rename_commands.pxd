"""RENAME, COPY and MOVE."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice


cdef inline const char* reserved_key_error() noexcept nogil:
    return b"ERR the key begins with a prefix that is reserved for the databases 1 to 15"


# The number of the database that the arguments of COPY name; -1 if they name no valid one.
cdef int copy_database(const Slice* args, size_t count) noexcept nogil
# After an error, reply it and have the atomic group rolled back.
cdef void abort_on_error(Call* call, int status) noexcept nogil
# See `Frontend.use_undeclared`. False: the error was replied.
cdef bint use_undeclared_key(Call* call, Slice target) noexcept with gil

cdef void run_copy(Store store, Call* call) noexcept nogil
cdef void run_move(Store store, Call* call) noexcept nogil
