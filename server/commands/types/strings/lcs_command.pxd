"""LCS, the longest common subsequence of two strings."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


cdef void run_lcs(Store store, Call* call) noexcept nogil
