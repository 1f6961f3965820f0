"""KEYS and SCAN."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_scan(Store store, Call* call) noexcept nogil
cdef void run_keys(Store store, Call* call) noexcept nogil
