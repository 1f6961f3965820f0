"""Runs command handlers that are written in Python, under the store's lock."""

cimport cython

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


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
