"""How long commands take, as histograms by family of commands."""

from libc.stdint cimport int64_t, uint64_t

cdef enum:
    LATENCY_BUCKETS = 18        # the last one is open
    LATENCY_FAMILIES = 4


cdef struct Latency:
    uint64_t counts[LATENCY_FAMILIES][LATENCY_BUCKETS]
    uint64_t sum_ns[LATENCY_FAMILIES]


# So many commands of a family have taken this long, each.
cdef void latency_note(Latency* latency, int family, uint64_t calls, int64_t nanoseconds) noexcept nogil
cdef object latency_shown(const Latency* latency)       # what Frontend.latency and latency_sums return
cdef object latency_sums_shown(const Latency* latency)
