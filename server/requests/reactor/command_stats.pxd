"""Per-command statistics, and the commands that SLOWLOG and MONITOR want to see.

A command is timed from the end of the one before it, so that it costs one reading of the clock.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.requests.connections.connection cimport Connection, ConnectionState
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.util.coding cimport Buffer, Slice


cdef enum:
    DURATION_BUCKETS = 25       # bucket n: up to 2**n microseconds; the last is open
    ERROR_CODES_MAX = 128
    ERROR_CODE_BYTES_MAX = 31


cdef struct Tally:
    uint64_t nanoseconds
    uint64_t rejected
    uint64_t failed
    uint64_t durations[DURATION_BUCKETS]


cdef struct ErrorTally:
    char code[ERROR_CODE_BYTES_MAX + 1]
    uint64_t count


@cython.final
cdef class CommandStats:
    cdef Connections connections
    cdef Tally* tallies                 # by command index
    cdef ErrorTally errors[ERROR_CODES_MAX]
    cdef size_t error_codes
    cdef readonly uint64_t error_replies
    cdef int64_t since_ns               # monotonic, when the current command began
    cdef Buffer reports                 # not yet delivered
    cdef public int64_t slow_ns
    cdef public bint monitored
    cdef readonly set monitors
    cdef public object on_report

    cdef inline void show(self, Connection* c, Slice commands) noexcept nogil:
        """Pass commands that a connection has sent to the monitors."""
        if self.monitored and commands.size and c.state == ConnectionState.CONNECTION_OPEN and not c.loops:
            self.report(c, commands, -1)

    # A command has been dealt with; its reply, if it has one yet, begins at `start`. `ran`: it was not refused or
    # passed on. `text` is the command as it was received.
    cdef void note(self, Connection* c, const Command* command, size_t start, Slice text, bint ran) noexcept nogil
    # Keep commands for `on_report`: one that was slow, or with a negative duration any number for the monitors.
    cdef void report(self, Connection* c, Slice text, int64_t nanoseconds) noexcept nogil
    cdef int deliver(self) except -1
