"""The interface of the limits on live data; see memory_limits.pxd."""

from libc.stdint cimport uint64_t

from everwrite.server.commands.resp.dispatch cimport Call, Command
from everwrite.util.coding cimport Slice


cdef class MemoryLimits:
    """The base class, which limits and records nothing."""

    cdef bint is_full(self, int database) noexcept nogil:
        return False

    cdef bint refuses(self, const Command* command, const Call* call) noexcept nogil:
        return False

    cdef void touch(self, const Command* command, const Call* call) noexcept nogil:
        pass

    cdef uint64_t last_use(self, Slice key) noexcept nogil:
        return 0

    cdef int frequency(self, Slice key) noexcept nogil:
        return -1
