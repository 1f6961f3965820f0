"""INCREX: an increment within bounds, with a change of the TTL."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_increx(Store store, Call* call) noexcept nogil
