"""Replacing a key whole; see replacing.pxd."""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.keys.generic cimport op_clear
from everwrite.keys.replacements cimport op_end_replacement
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.store_calls cimport StoreCall
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.steps cimport has_steps, note_deletion
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Slice

__all__ = ["Replacing"]


cdef int end_replacement(Store store, Call* call, Slice key, uint64_t after) noexcept nogil:
    # The replacement includes the later writes of a transaction or script.
    if has_steps() and store.keyspace.is_shared(key):
        if store.keyspace.last_timestamp() != after:
            note_deletion(store.keyspace, key, after, True)
        return 0
    cdef int status = op_end_replacement(store.keyspace, key, after)
    call.aborted |= status < 0
    return status


@cython.final
cdef class Replacing:
    """A context in which a Python handler writes the new content of the client's `key`.

    Entering deletes the key. An exception aborts the call.
    """

    cdef StoreCall call
    cdef bytes key
    cdef uint64_t after

    def __init__(self, StoreCall call not None, bytes key not None):
        self.call, self.key = call, call.stored(key)

    def __enter__(self):
        self.after = self.call.store.keyspace.last_timestamp()
        self.call.store._check(op_clear(self.call.store.keyspace, bytes_slice(self.key)))

    def __exit__(self, kind, error, traceback):
        if error is not None:
            self.call.abort()
            return
        self.call.store._check(end_replacement(self.call.store, self.call.live(), bytes_slice(self.key), self.after))
