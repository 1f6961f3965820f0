"""Handlers of the stream commands that producers and plain readers call. The rest are in stream_group_commands.py."""

from everwrite.replica.store cimport Store
from everwrite.server.redis.dispatch cimport Call


cdef void run_xadd(Store store, Call* call) noexcept nogil
cdef void run_xlen(Store store, Call* call) noexcept nogil
cdef void run_xrange(Store store, Call* call) noexcept nogil
cdef void run_xrevrange(Store store, Call* call) noexcept nogil
cdef void run_xtrim(Store store, Call* call) noexcept nogil
cdef void run_xread(Store store, Call* call) noexcept nogil
