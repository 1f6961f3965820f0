"""XDELEX and XACKDEL: deleting a stream's entries with regard to its consumer groups."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_xdelex(Store store, Call* call) noexcept nogil
cdef void run_xackdel(Store store, Call* call) noexcept nogil
