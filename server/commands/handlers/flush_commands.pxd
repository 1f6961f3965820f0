"""FLUSHDB and FLUSHALL."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_flushall(Store store, Call* call) noexcept nogil
