"""BITFIELD and BITFIELD_RO: integers of any width at any bit offset of a string."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_bitfield(Store store, Call* call) noexcept nogil
cdef void run_bitfield_ro(Store store, Call* call) noexcept nogil
