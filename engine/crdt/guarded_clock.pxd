"""A hybrid clock that can hold back a step of the system's wall clock until its owner confirms the step.

A step is a change of the difference between the wall clock and the monotonic clock. While one is held back, time
continues on the monotonic clock, so the step reaches neither timestamps nor TTLs.

Thread safety: `now_ms` runs without a lock. Each field is one word, and racing readers store equivalent values.
"""

from libc.stdint cimport int64_t

from everwrite.crdt.clock cimport HybridClock


cdef class GuardedClock(HybridClock):
    cdef public bint guarded            # hold back steps larger than the drift bound
    cdef public bint refuses_writes     # set by a node whose timestamps its peers would refuse
    cdef int64_t offset_ms              # trusted wall time minus monotonic time; 0 before the first reading
    cdef int64_t checked_ms             # the latest wall time that matched the monotonic clock; 0 while a step is held
    cdef int64_t simulated_system_ms    # 0: use the system's clocks
    cdef int64_t simulated_monotonic_ms

    cdef int64_t _system_ms(self) noexcept nogil
    cdef int64_t _monotonic_ms(self) noexcept nogil
    cdef int64_t _check(self, int64_t monotonic_ms, int64_t system_ms) noexcept nogil
