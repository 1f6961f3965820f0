"""Commands that replace a key whole, so that concurrent ones have one winner."""

from libc.stdint cimport uint64_t

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice


# End the replacement of `key`, in an atomic command that has deleted and written it since the keyspace's
# `last_timestamp` was `after`. OK, or an error that aborts the call and that the caller replies.
cdef int end_replacement(Store store, Call* call, Slice key, uint64_t after) noexcept nogil
