"""EW.GROUP commands key [key ...]: several commands that are routed, run, logged and replicated as one."""

from everwrite.replica.store cimport Store
from everwrite.server.redis.commands cimport Call


cdef void run_group(Store store, Call* call) noexcept nogil
