"""Intersections, unions and differences of sets."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_sinter(Store store, Call* call) noexcept nogil
cdef void run_sunion(Store store, Call* call) noexcept nogil
cdef void run_sdiff(Store store, Call* call) noexcept nogil
cdef void run_sinterstore(Store store, Call* call) noexcept nogil
cdef void run_sunionstore(Store store, Call* call) noexcept nogil
cdef void run_sdiffstore(Store store, Call* call) noexcept nogil
cdef void run_sintercard(Store store, Call* call) noexcept nogil
