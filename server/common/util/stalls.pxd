"""Records the steps of a node's event loop that kept clients waiting, each with its cause.

The cause comes from the thread's own counters. They are sampled every few milliseconds rather than at each step, so a
step costs one reading of the clock.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.util.threads cimport ew_monotonic_ns


cdef enum:
    SAMPLES_PER_THRESHOLD = 3           # so what precedes a stall in its sample cannot outweigh its cause


cdef struct ThreadUsage:
    int64_t cpu_ns
    int64_t runnable_ns                 # spent waiting for a CPU
    int64_t collecting_ns               # in Python's garbage collector, in any thread
    int64_t disk_reads


@cython.final
cdef class Stalls:
    cdef public int64_t threshold_ns
    cdef readonly object recent         # a deque of the latest `Stall`s
    cdef readonly uint64_t count
    cdef int64_t began_ns               # monotonic, of the current step
    cdef ThreadUsage usage              # shortly before it
    cdef int64_t collecting_ns, collection_began_ns, sample_at_ns
    cdef int schedstat                  # the descriptor of the scheduler's statistics, which the running loop opens

    cdef inline void begin_step(self) noexcept nogil:
        self.began_ns = ew_monotonic_ns()
        if self.began_ns > self.sample_at_ns:
            self._sample()

    cdef inline int end_step(self, step) except -1:
        """End the step of a trio task or a `Service`, and begin the next."""
        cdef int64_t now = ew_monotonic_ns()
        if now - self.began_ns >= self.threshold_ns:
            self._explain(step, now - self.began_ns)
        self.began_ns = now
        if now > self.sample_at_ns:
            self._sample()
        return 0

    # Record a wait whose cause is known, if it was long.
    cdef int add(self, str cause, step, int64_t nanoseconds) except -1

    cdef void _sample(self) noexcept nogil
    cdef int _explain(self, step, int64_t nanoseconds) except -1
