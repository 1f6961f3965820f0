"""HyperLogLog commands."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_pfadd(Store store, Call* call) noexcept nogil
cdef void run_pfcount(Store store, Call* call) noexcept nogil
cdef void run_pfmerge(Store store, Call* call) noexcept nogil
