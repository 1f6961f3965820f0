"""Blocking pops from lists and sorted sets. routing/blocking.pxd describes how a client waits."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_blpop(Store store, Call* call) noexcept nogil
cdef void run_brpop(Store store, Call* call) noexcept nogil
cdef void run_blmove(Store store, Call* call) noexcept nogil
cdef void run_brpoplpush(Store store, Call* call) noexcept nogil
cdef void run_blmpop(Store store, Call* call) noexcept nogil
cdef void run_bzpopmin(Store store, Call* call) noexcept nogil
cdef void run_bzpopmax(Store store, Call* call) noexcept nogil
cdef void run_bzmpop(Store store, Call* call) noexcept nogil
