"""Runs command handlers that are written in Python, under the store's lock."""

cimport cython

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.resp cimport Reply


@cython.final
cdef class StoreCall:
    cdef Call* call             # NULL once the handler has returned
    cdef readonly Store store
    cdef readonly list args
    cdef readonly int protocol

    cdef Call* live(self) except NULL
    cdef bytes _run(self, words, int protocol, bint internal)

# The native handler of every row whose handler is a Python function.
cdef void run_python(Store store, Call* call) noexcept nogil
# Answer an exception about damage or a full disk as a native handler does, so that the command waits for a repair, or
# its client tries another node. False for other exceptions.
cdef bint reply_disk_fault(Reply* reply, error) except -1
