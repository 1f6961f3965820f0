"""Stalls of the event loop; see stalls.pxd."""

cimport cython
from libc.stdint cimport int64_t
from libc.stdlib cimport strtoll
from posix.resource cimport getrusage, rusage
from posix.unistd cimport pread

from everwrite.util.threads cimport ew_monotonic_ns

import re
import time
from collections import deque
from typing import NamedTuple

__all__ = ["CAUSES", "STALL_MS", "Stall", "Stalls"]


cdef extern from "<sys/resource.h>":
    int RUSAGE_THREAD

STALL_MS = 50
STALLS_KEPT = 256
CAUSES = {
    "computing": "the node was computing; for commands, see the slow log",
    "gc": "Python's garbage collector was running",
    "cpu-contention": "other threads or processes had the CPU",
    "disk-read": "the node was reading data that is not in memory",
    "wait": "the node was waiting for a write to the disk, for a lock, or was stopped",
    "write-backlog": "flushes or compactions had fallen behind the writes",
}


class Stall(NamedTuple):
    """One stall of the loop. `at_ms` is its end in Unix time, `cause` one of `CAUSES`, `activity` the loop's work."""

    at_ms: int
    duration_ms: int
    cause: str
    activity: str


@cython.final
cdef class Stalls:
    """The stalls of one event loop: `recent` ones, oldest first, and their `count` so far.

    A stall is a step of `threshold_ns` or longer. All methods but `note_collection` belong to the loop's thread.
    """

    def __cinit__(self):
        self.threshold_ns = STALL_MS * 1_000_000
        self.recent = deque(maxlen=STALLS_KEPT)
        self.schedstat = -1

    def note_collection(self, str phase, _info):
        """A callback for `gc.callbacks`."""
        if phase == "start":
            self.collection_began_ns = ew_monotonic_ns()
        elif self.collection_began_ns:
            self.collecting_ns += <int64_t>ew_monotonic_ns() - self.collection_began_ns

    cdef void _sample(self) noexcept nogil:
        cdef rusage used
        cdef char text[96]
        cdef char* second
        getrusage(RUSAGE_THREAD, &used)
        self.sample_at_ns = ew_monotonic_ns() + self.threshold_ns // SAMPLES_PER_THRESHOLD
        self.usage.cpu_ns = 1000 * (
            1_000_000 * <int64_t>(used.ru_utime.tv_sec + used.ru_stime.tv_sec)
            + used.ru_utime.tv_usec + used.ru_stime.tv_usec
        )
        # The second field is the wait for a CPU; 0 if the kernel does not say.
        text[max(pread(self.schedstat, text, sizeof(text) - 1, 0), 0)] = 0
        strtoll(text, &second, 10)
        self.usage.runnable_ns = strtoll(second, NULL, 10)
        self.usage.collecting_ns = self.collecting_ns
        self.usage.disk_reads = used.ru_inblock + used.ru_majflt

    cdef int _explain(self, step, int64_t nanoseconds) except -1:
        cdef ThreadUsage before = self.usage
        self._sample()
        cpu, runnable = self.usage.cpu_ns - before.cpu_ns, self.usage.runnable_ns - before.runnable_ns
        asleep = "disk-read" if self.usage.disk_reads > before.disk_reads else "wait"
        shares = {"computing": cpu, "cpu-contention": runnable, asleep: nanoseconds - cpu - runnable}
        collecting = self.usage.collecting_ns - before.collecting_ns
        return self.add("gc" if 2 * collecting > nanoseconds else max(shares, key=shares.get), step, nanoseconds)

    cdef int add(self, str cause, step, int64_t nanoseconds) except -1:
        if nanoseconds >= self.threshold_ns:
            # A task is named after its function, with the module in front.
            activity = getattr(step, "activity", None) or re.search(r"([^.]*\.)?[^.]*$", step.name)[0]
            self.recent.append(Stall(time.time_ns() // 1_000_000, nanoseconds // 1_000_000, cause, activity))
            self.count += 1
        return 0
