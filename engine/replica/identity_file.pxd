"""The IDENTITY file of an open store, which persists the upper bound of its clock."""

from everwrite.keys.changes.change_log cimport ClockBound
from everwrite.keys.error_state cimport ErrorState


cdef enum:
    CLOCK_AHEAD_MS = 20000       # how far ahead the clock's bound is persisted


cdef class IdentityFile(ClockBound):
    cdef ErrorState errors
    cdef object files
    cdef object name                    # its path
    cdef object identity                # as written last; None until the store is open

    cdef int write(self, identity) except -1
