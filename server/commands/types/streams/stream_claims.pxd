"""Handlers of the commands on pending entries."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_xpending(Store store, Call* call) noexcept nogil
cdef void run_xclaim(Store store, Call* call) noexcept nogil
cdef void run_xautoclaim(Store store, Call* call) noexcept nogil
cdef void run_xnack(Store store, Call* call) noexcept nogil
