"""Commands on the bits of strings."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_getbit(Store store, Call* call) noexcept nogil
cdef void run_setbit(Store store, Call* call) noexcept nogil
cdef void run_bitcount(Store store, Call* call) noexcept nogil
cdef void run_bitpos(Store store, Call* call) noexcept nogil
cdef void run_bitop(Store store, Call* call) noexcept nogil
