"""The counts of commands, per-command statistics, and the commands for SLOWLOG and MONITOR.

A command is timed from the end of the one before it, so that it costs one reading of the clock.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.server.commands.resp.dispatch cimport COMMANDS_MAX, Command
from everwrite.server.requests.connections.connection cimport Connection, is_open, output_retract
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.counts cimport count_commands, note_command, uncount_call
from everwrite.server.requests.reactor.callers cimport Callers
from everwrite.util.coding cimport Buffer, Slice

cdef enum:
    DURATION_BUCKETS = 25       # bucket n: up to 2**n microseconds; the last is open
    ERROR_CODES_MAX = 128
    ERROR_CODE_BYTES_MAX = 31
    # In place of a report's duration.
    REPORT_SHOWN = -1           # commands for the monitors
    REPORT_DRAWN = -2           # keys for `take_key_callers`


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
    cdef readonly Callers callers
    cdef list key_callers
    cdef uint64_t processed
    cdef uint64_t failed                # of those: the ones that the node has refused
    cdef uint64_t protocol_errors
    cdef uint64_t calls[COMMANDS_MAX]   # by command index
    cdef Tally* tallies                 # by command index
    cdef ErrorTally errors[ERROR_CODES_MAX]
    cdef size_t error_codes
    cdef readonly uint64_t error_replies
    cdef int64_t since_ns               # monotonic, when the current command began
    cdef Buffer reports                 # not yet delivered
    cdef public int64_t slow_ns
    cdef public bint monitored
    cdef readonly set monitors
    cdef readonly list watchers

    cdef inline void add(self, Connection* c, size_t commands) noexcept nogil:
        """Commands have been taken from a connection's input."""
        self.processed += commands
        count_commands(c, commands)

    cdef inline void refuse(self, Connection* c) noexcept nogil:
        """The same for one that is answered without being run."""
        self.add(c, 1)
        self.failed += 1

    cdef inline void retract(self, Connection* c, size_t start) noexcept nogil:
        """Undo `add`, and remove the reply from `start` on: the command begins again."""
        self.processed -= 1
        count_commands(c, -1)
        output_retract(c, start)

    cdef inline void retract_call(self, Connection* c, const Command* command) noexcept nogil:
        """Undo `call` and `count_call`."""
        self.calls[command.index] -= 1
        uncount_call(c, command.family)
        self.connections.key_samples.drawn.size = 0

    cdef inline void call(self, Connection* c, const Command* command) noexcept nogil:
        self.calls[command.index] += 1
        note_command(c, command.index)

    cdef inline void show(self, Connection* c, Slice commands) noexcept nogil:
        """Pass commands that a connection has sent to the monitors."""
        if self.monitored and commands.size and is_open(c) and not c.batch.loops:
            self.report(c, commands, commands.data, REPORT_SHOWN)

    # A command has been dealt with; its reply, if it has one yet, begins at `start`. `ran`: it was not refused or
    # passed on. `text` is the command as it was received.
    cdef void note(self, Connection* c, const Command* command, size_t start, Slice text, bint ran) noexcept nogil
    # Keep a slow command, or what `nanoseconds` says, until `deliver`. `at`: where the command lies in the input.
    cdef void report(self, Connection* c, Slice text, const uint8_t* at, int64_t nanoseconds) noexcept nogil
    cdef int deliver(self) except -1
