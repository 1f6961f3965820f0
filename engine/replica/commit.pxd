"""Commits: making what was appended to the log as durable as the store was opened for.

Invariant: what `commit` acknowledged is in the log file, and with durability `always` on the device. After a failed
sync, or another failure of the disk that may have lost something, no write is accepted any more.
"""

from libc.stdint cimport uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.maintenance cimport Maintenance


cdef class Committer:
    cdef Keyspace keys
    cdef Maintenance maintenance
    cdef bint sync_always               # durability `always`

    # Make what was appended reach the log file, and the device when durability is `always`.
    # Call without the lock. After a failure every later call returns ERR_FAILED.
    cdef int commit(self) noexcept nogil
    # The same for a caller that holds the lock, which is let go: one acquisition for an operation and its commit.
    cdef int commit_held(self) noexcept nogil
    cdef int _commit_to(self, uint64_t wanted) noexcept nogil
    cdef int _tend(self) noexcept nogil

    # For Python callers: these raise an error of the operation (`status`) or of its commit, else return `status`.
    cdef int settle(self, int status, int committed) except? -1
    cdef int checked_commit(self, int status) except? -1
    cdef int checked_release(self, int status) except? -1
    cdef int sync(self) except -1       # have the log on the device, whatever the durability


cdef int uncertain(int status) noexcept nogil
