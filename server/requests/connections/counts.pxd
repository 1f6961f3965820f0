"""A connection's commands: their number, the replies of this round, and the calls whose latency is not recorded yet."""

from libc.stdint cimport int64_t

from everwrite.server.commands.resp.dispatch cimport FAMILY_CONTROL
from everwrite.server.commands.resp.resp cimport Parsed, ReplyScan, reply_scan
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.latency cimport Latency, latency_note


cdef inline void count_round(Connection* c) noexcept nogil:
    """Its output of a round begins here."""
    c.counts.mark = c.output.size


cdef inline size_t round_replies(const Connection* c) noexcept nogil:
    """The number of replies in its output of this round. The last may be the start of a transaction's reply."""
    cdef size_t at = c.counts.mark, count = 0
    cdef ReplyScan scan
    while at < c.output.size:
        count += 1
        scan.at = scan.left = scan.begun = 0
        if reply_scan(&scan, c.output.data + at, c.output.size - at) != Parsed.PARSE_COMMAND:
            break
        at += scan.at
    return count


cdef inline void count_commands(Connection* c, int64_t commands) noexcept nogil:
    """Add commands. A negative number takes them back."""
    c.counts.commands += commands


cdef inline void note_command(Connection* c, int index) noexcept nogil:
    """Its newest command has this index in the command table; -1: none."""
    c.counts.last_command = index


cdef inline void count_call(Connection* c, int family, int64_t began_ns) noexcept nogil:
    c.counts.calls[family] += 1
    c.counts.calls_ns = began_ns


cdef inline void uncount_call(Connection* c, int family) noexcept nogil:
    c.counts.calls[family] -= 1


cdef inline void record_latency(Connection* c, Latency* latencies, int64_t now_ns) noexcept nogil:
    """The replies to its counted calls go out at the monotonic time `now_ns`."""
    cdef int family
    for family in range(<int>FAMILY_CONTROL):
        if c.counts.calls[family]:
            latency_note(latencies, family, c.counts.calls[family], now_ns - c.counts.calls_ns)
            c.counts.calls[family] = 0
