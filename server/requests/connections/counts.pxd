"""A connection's commands and replies: their numbers, and the calls whose latency is not recorded yet."""

from libc.stdint cimport int64_t

from everwrite.server.commands.resp.dispatch cimport FAMILY_CONTROL
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.latency cimport Latency, latency_note


cdef inline void count_round(Connection* c) noexcept nogil:
    """Its output of a round begins here."""
    c.counts.mark, c.counts.replies = c.output.size, 0


cdef inline void count_commands(Connection* c, int64_t commands, int64_t replies) noexcept nogil:
    """Add commands, and replies that are in the output of this round. Negative numbers take them back."""
    c.counts.commands += commands
    c.counts.replies += replies


cdef inline void note_command(Connection* c, int index) noexcept nogil:
    """Its newest command has this index in the command table; -1: none."""
    c.counts.last_command = index


cdef inline void count_call(Connection* c, int family, int64_t began_ns) noexcept nogil:
    c.counts.calls[family] += 1
    c.counts.calls_ns = began_ns


cdef inline void record_latency(Connection* c, Latency* latencies, int64_t now_ns) noexcept nogil:
    """The replies to its counted calls go out at the monotonic time `now_ns`."""
    cdef int family
    for family in range(<int>FAMILY_CONTROL):
        if c.counts.calls[family]:
            latency_note(latencies, family, c.counts.calls[family], now_ns - c.counts.calls_ns)
            c.counts.calls[family] = 0
