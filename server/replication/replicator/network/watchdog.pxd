"""Detects stalls of the event loop from a thread that needs no GIL; see watchdog.pyx."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.util.coding cimport Buffer
from everwrite.util.threads cimport ew_position, ew_raise, pthread_cond_t, pthread_mutex_t


cdef struct Outlet:
    int descriptor
    bint far                            # its peer is in another region
    size_t signal_bytes
    size_t sent                         # of `records`
    Buffer records                      # encrypted


@cython.final
cdef class Watchdog:
    cdef uint64_t steps                 # of the loop; odd while it serves its poller
    cdef uint64_t grace_until           # monotonic nanoseconds
    cdef int poller
    cdef int64_t limit_ns, grace_ns
    cdef bint spent                     # signals were sent since the last `refill`; written under the mutex
    cdef pthread_mutex_t mutex          # guards the fields below
    cdef pthread_cond_t changed
    cdef bint stopping
    cdef Buffer outlets                 # of Outlet
    cdef list sockets                   # in the order of `outlets`; the loop's alone, like `thread`
    cdef object thread

    cdef inline void step(self) noexcept nogil:
        """The loop begins or ends serving its poller."""
        ew_raise(&self.steps, self.steps + 1)

    cdef inline int64_t grace_until_ns(self) noexcept nogil:
        """Until when timeouts are deferred because of a stall; monotonic."""
        return <int64_t>ew_position(&self.grace_until)

    cdef inline int64_t deferred(self, int64_t deadline_ns, int64_t latest_ns) noexcept nogil:
        """A deadline, moved to the end of the grace period, but not beyond `latest_ns`."""
        return max(deadline_ns, min(self.grace_until_ns(), latest_ns))

    cdef int refill(self) except -1
    cdef int _append(self, Outlet* outlet, bytes records, size_t signal_bytes) except -1
    cdef void _watch(self) noexcept nogil
