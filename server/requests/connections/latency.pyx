"""How long commands take, as histograms by family of commands."""

from libc.stdint cimport int64_t, uint64_t

FAMILIES = ("read", "write", "connection", "control")
# Upper bounds in seconds; the last bucket is open.
LATENCY_BOUNDS = (
    0.000025, 0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0,
)
cdef int64_t latency_bounds_ns[LATENCY_BUCKETS]
for _bucket in range(LATENCY_BUCKETS - 1):
    latency_bounds_ns[_bucket] = int(LATENCY_BOUNDS[_bucket] * 1e9)


cdef void latency_note(Latency* latency, int family, uint64_t calls, int64_t nanoseconds) noexcept nogil:
    cdef int bucket = 0
    while bucket < LATENCY_BUCKETS - 1 and nanoseconds > latency_bounds_ns[bucket]:
        bucket += 1
    latency.counts[family][bucket] += calls
    latency.sum_ns[family] += calls * <uint64_t>nanoseconds


cdef object latency_shown(const Latency* latency):
    counts = {
        name: [latency.counts[family][bucket] for bucket in range(LATENCY_BUCKETS)]
        for family, name in enumerate(FAMILIES)
    }
    return LATENCY_BOUNDS, counts


cdef object latency_sums_shown(const Latency* latency):
    return {name: latency.sum_ns[family] / 1e9 for family, name in enumerate(FAMILIES)}
