"""A timerfd; see alarm.pxd."""

cimport cython
from libc.errno cimport errno
from libc.stdint cimport int64_t, uint64_t
from posix.time cimport CLOCK_MONOTONIC, itimerspec
from posix cimport unistd

import os


cdef extern from "<sys/timerfd.h>" nogil:
    int timerfd_create(int clock, int flags)
    int timerfd_settime(int descriptor, int flags, const itimerspec* value, itimerspec* before)
    int TFD_CLOEXEC, TFD_NONBLOCK, TFD_TIMER_ABSTIME


@cython.final
cdef class Alarm:
    """Raises OSError if the process has no descriptor left."""

    def __cinit__(self):
        self.descriptor = timerfd_create(CLOCK_MONOTONIC, TFD_CLOEXEC | TFD_NONBLOCK)
        cdef int error = errno
        if self.descriptor < 0:
            raise OSError(error, f"cannot create a timer: {os.strerror(error)}")

    def __dealloc__(self):
        self.close()

    cdef void set(self, int64_t at_ns) noexcept nogil:
        cdef itimerspec value
        value.it_interval.tv_sec = value.it_interval.tv_nsec = 0
        value.it_value.tv_sec, value.it_value.tv_nsec = at_ns // 1_000_000_000, at_ns % 1_000_000_000
        timerfd_settime(self.descriptor, TFD_TIMER_ABSTIME, &value, NULL)

    cdef bint take(self) noexcept nogil:
        cdef uint64_t fired
        return unistd.read(self.descriptor, &fired, sizeof(fired)) > 0

    cdef void close(self) noexcept nogil:
        if self.descriptor >= 0:
            unistd.close(self.descriptor)
            self.descriptor = -1
