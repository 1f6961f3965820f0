"""Native handlers of the EW.* commands on flags, and on max, min and multi-value registers."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_getflag(Store store, Call* call) noexcept nogil
cdef void run_setflag(Store store, Call* call) noexcept nogil
cdef void run_getmax(Store store, Call* call) noexcept nogil
cdef void run_setmax(Store store, Call* call) noexcept nogil
cdef void run_getmin(Store store, Call* call) noexcept nogil
cdef void run_setmin(Store store, Call* call) noexcept nogil
cdef void run_getmulti(Store store, Call* call) noexcept nogil
cdef void run_setmulti(Store store, Call* call) noexcept nogil
