"""Detects steps of the wall clock; see guarded_clock.pxd."""

from libc.stdint cimport int64_t
from libc.stdlib cimport llabs
from posix.time cimport CLOCK_REALTIME, clock_gettime, clockid_t, timespec

from everwrite.crdt.clock cimport HybridClock

cdef extern from *:
    """
    #include <time.h>
    /* Both count the time during which the machine is suspended, so a resume is not a step. */
    #ifdef CLOCK_BOOTTIME
    #define EW_CLOCK_ELAPSED CLOCK_BOOTTIME
    #else
    #define EW_CLOCK_ELAPSED CLOCK_MONOTONIC
    #endif
    """
    clockid_t EW_CLOCK_ELAPSED

cdef enum:
    # The monotonic clock is read only when the wall clock has moved this far, which keeps it off the hot path.
    CHECK_EVERY_MS = 10
    # Smaller differences may be scheduling delays between the two readings.
    STEP_MS_MIN = 100


cdef inline int64_t _read_ms(clockid_t clock) noexcept nogil:
    cdef timespec at
    clock_gettime(clock, &at)
    return <int64_t>at.tv_sec * 1000 + at.tv_nsec // 1000000


cdef class GuardedClock(HybridClock):
    """The clock of a store. It follows every step until `guarded` is set, and always follows `Store.set_time`."""

    cdef int64_t _system_ms(self) noexcept nogil:
        return self.simulated_system_ms if self.simulated_system_ms else _read_ms(CLOCK_REALTIME)

    cdef int64_t _monotonic_ms(self) noexcept nogil:
        return self.simulated_monotonic_ms if self.simulated_system_ms else _read_ms(EW_CLOCK_ELAPSED)

    cdef int64_t now_ms(self) noexcept nogil:
        cdef int64_t system_ms
        if self.manual_ms:
            return self.manual_ms
        system_ms = self._system_ms()
        if 0 <= system_ms - self.checked_ms < CHECK_EVERY_MS:
            return system_ms
        return self._check(self._monotonic_ms(), system_ms)

    cdef int64_t _check(self, int64_t monotonic_ms, int64_t system_ms) noexcept nogil:
        """The trusted wall time for these readings."""
        cdef int64_t expected_ms = monotonic_ms + self.offset_ms
        cdef int64_t tolerance_ms = max(<int64_t>self.max_drift_ms, <int64_t>STEP_MS_MIN)
        if self.guarded and self.offset_ms and llabs(system_ms - expected_ms) > tolerance_ms:
            self.checked_ms = 0
            return expected_ms
        self.offset_ms = system_ms - monotonic_ms
        self.checked_ms = system_ms
        return system_ms

    def read(self):
        """Return (trusted wall time, system wall time, monotonic time) in milliseconds.

        The first two differ only while a step is held back.
        """
        cdef int64_t monotonic_ms = self._monotonic_ms()
        cdef int64_t system_ms = self._system_ms()
        if self.manual_ms:
            return self.manual_ms, self.manual_ms, monotonic_ms
        return self._check(monotonic_ms, system_ms), system_ms, monotonic_ms

    def follow(self, int64_t system_ms, int64_t monotonic_ms):
        """Accept the step that `read` has shown with these two readings."""
        self.offset_ms = system_ms - monotonic_ms

    def simulate(self, int64_t system_ms, int64_t monotonic_ms):
        """Use these readings instead of the system's two clocks. Unlike with `Store.set_time`, steps are detected."""
        self.manual_ms = 0
        self.simulated_system_ms = system_ms
        self.simulated_monotonic_ms = monotonic_ms

    @property
    def drift_ms_max(self):
        """How far a timestamp may be ahead of the wall clock, in milliseconds."""
        return self.max_drift_ms

    @property
    def ahead_ms(self):
        """How far the newest timestamp is ahead of the wall clock, in milliseconds; 0 within the drift bound."""
        cdef int64_t newest_ms = self.last >> 16
        cdef int64_t ahead_ms = newest_ms - self.now_ms()
        return ahead_ms if ahead_ms > <int64_t>self.max_drift_ms else 0
