"""Handlers of XINFO."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_xinfo_stream(Store store, Call* call) noexcept nogil
cdef void run_xinfo_groups(Store store, Call* call) noexcept nogil
cdef void run_xinfo_consumers(Store store, Call* call) noexcept nogil
