"""Handlers of the unions, intersections and differences of sorted sets."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_zunion(Store store, Call* call) noexcept nogil
cdef void run_zunionstore(Store store, Call* call) noexcept nogil
cdef void run_zinter(Store store, Call* call) noexcept nogil
cdef void run_zinterstore(Store store, Call* call) noexcept nogil
cdef void run_zdiff(Store store, Call* call) noexcept nogil
cdef void run_zdiffstore(Store store, Call* call) noexcept nogil
cdef void run_zintercard(Store store, Call* call) noexcept nogil
