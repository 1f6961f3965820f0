"""Commits of a store's log on a thread, so that an event loop never waits for the device.

Thread safety: `request` may be called from any thread; `take`, `collect`, `owes` and `close` have one consumer.
Invariant: every request is followed by a commit that starts after it, unless the syncer is closed first.
"""

from libc.stdint cimport uint64_t

from everwrite.replica.store cimport Store
from everwrite.util.status cimport Fault
from everwrite.util.threads cimport pthread_cond_t, pthread_mutex_t


cdef extern from "<sys/eventfd.h>" nogil:
    ctypedef uint64_t eventfd_t
    int eventfd(unsigned int initial, int flags)
    int eventfd_read(int descriptor, eventfd_t* value)
    int eventfd_write(int descriptor, eventfd_t value)
    int EFD_CLOEXEC, EFD_NONBLOCK


cdef class _Worker:
    # What the thread shares with its `Syncer`. It has no reference to the syncer, which can therefore be dropped.
    cdef Store store
    cdef int descriptor
    cdef pthread_mutex_t mutex          # guards the fields below
    cdef pthread_cond_t changed
    cdef bint requested
    cdef bint stopping
    cdef uint64_t begun, ended          # commits
    cdef uint64_t timestamp
    cdef int status
    cdef Fault fault                    # the detail of `status`: `last_fault` is per thread

    cdef void stop(self) noexcept nogil
    cdef bint _next(self) noexcept nogil
    cdef void _commit(self) noexcept nogil


cdef class Syncer:
    cdef readonly int descriptor        # readable after each finished commit; -1 once closed
    cdef _Worker worker
    cdef object thread
    cdef uint64_t taken_commits, taken_timestamp    # as of the last `take`

    # Commit everything appended so far. Requests during a commit coalesce into one more commit.
    cdef void request(self) noexcept nogil
    # Drain the descriptor. `timestamp`: the store's `last_timestamp` at the start of the newest commit that succeeded
    # (0: none yet). Returns the negative `Status` of a commit that failed since the last call, else 0.
    cdef int take(self, uint64_t* timestamp) noexcept nogil
