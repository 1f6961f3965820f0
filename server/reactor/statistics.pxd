"""What a frontend counts; see statistics.pyx."""

from libc.stdint cimport uint64_t

from everwrite.server.reactor.forwarding cimport ForwardingConnections
from everwrite.server.reactor.latency cimport Latency
from everwrite.server.redis.commands cimport COMMANDS_MAX, Call
from everwrite.server.redis.cursors cimport Cursors


cdef struct Counters:
    uint64_t protocol_errors
    uint64_t commands_overdue   # refused because their clients no longer wait for them
    uint64_t commands_processed
    uint64_t commands_failed    # answered with MISCONF after a failed commit
    uint64_t bytes_received
    uint64_t ticks
    uint64_t rounds
    uint64_t commits
    uint64_t calls[COMMANDS_MAX]
    uint64_t family_calls[4]


cdef class TalliedConnections(ForwardingConnections):
    cdef Call call
    cdef Cursors cursors
    cdef Counters counters
    cdef Latency latencies
    cdef bint store_failed
