"""Handlers of the OBJECT subcommands that imitate Redis."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_object_encoding(Store store, Call* call) noexcept nogil
cdef void run_object_refcount(Store store, Call* call) noexcept nogil
cdef void run_object_freq(Store store, Call* call) noexcept nogil
