"""XREADGROUP and XACK: the two commands of a consumer's loop."""

from everwrite.replica.store cimport Store
from everwrite.server.redis.dispatch cimport Call


cdef void run_xreadgroup(Store store, Call* call) noexcept nogil
cdef void run_xack(Store store, Call* call) noexcept nogil
