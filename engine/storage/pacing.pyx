"""The pace of background work; see pacing.pxd."""

from libc.stdint cimport int64_t, uint64_t
from posix.time cimport nanosleep, timespec

from everwrite.storage.lsm_files cimport LsmFiles
from everwrite.util.pins cimport ew_load
from everwrite.util.threads cimport ew_monotonic_ns, ew_position


cdef extern from "<sched.h>" nogil:
    int sched_yield()

cdef enum Pacing:
    SLICE_BYTES = 32 << 10             # some tens of microseconds of work
    ENTRY_COST_BYTES = 128             # what an entry costs beside its bytes
    CREDIT_NS_MAX = 20_000_000
    SLEEP_NS_MAX = 2_000_000           # so that it soon notices that the map is idle
    IN_USE_NS = 5_000_000              # after the last read or write
    # A follower gets its batches in intervals, and their syncs would wait behind a long one of the job.
    RECENT_USE_NS = 1_000_000_000
    # A flush is thus done before the next memtable is a quarter full, and compactions keep up with the flushes.
    FLUSH_LEAD = 4
    COMPACTION_LEAD = 16
    FLUSH_REST = 4
    COMPACTION_REST = 6
    BEHIND_REST = 2


cdef inline uint64_t _uses_of(LsmFiles lsm) noexcept nogil:
    return ew_position(&lsm.bytes_put) + ew_load(&lsm.cache.hits) + ew_load(&lsm.cache.misses)


cdef Pace _new_pace(LsmFiles lsm, bint may_sleep, int64_t rest_factor, uint64_t lead_factor) noexcept:
    return Pace(
        lsm=<void*>lsm, may_sleep=may_sleep, rest_factor=rest_factor, lead_factor=lead_factor,
        put_before=lsm.bytes_put, done_bytes=0, checked_bytes=0, uses=_uses_of(lsm), used_ns=0,
        resumed_ns=ew_monotonic_ns(), credit_ns=0,
    )


cdef Pace flush_pace(LsmFiles lsm, bint backlog) noexcept:
    return _new_pace(lsm, not backlog, Pacing.FLUSH_REST, Pacing.FLUSH_LEAD)


cdef Pace compaction_pace(LsmFiles lsm, bint backlog) noexcept:
    return _new_pace(lsm, not backlog, Pacing.COMPACTION_REST, Pacing.COMPACTION_LEAD)


cdef bint pace_entry(Pace* pace, size_t size) noexcept nogil:
    cdef uint64_t now, uses
    cdef bint ahead
    cdef timespec rest
    pace.done_bytes += size + Pacing.ENTRY_COST_BYTES
    if pace.done_bytes - pace.checked_bytes < Pacing.SLICE_BYTES:
        return False
    pace.checked_bytes, now, uses = pace.done_bytes, ew_monotonic_ns(), _uses_of(<LsmFiles>pace.lsm)
    if uses != pace.uses:
        pace.uses, pace.used_ns = uses, now
    ahead = pace.may_sleep and (
        pace.done_bytes > pace.lead_factor * (ew_position(&(<LsmFiles>pace.lsm).bytes_put) - pace.put_before)
    )
    pace.credit_ns += (pace.rest_factor if ahead else <int64_t>Pacing.BEHIND_REST) * <int64_t>(now - pace.resumed_ns)
    pace.credit_ns, pace.resumed_ns = min(pace.credit_ns, <int64_t>Pacing.CREDIT_NS_MAX), now
    if pace.credit_ns <= 0:
        return False
    if ahead and now - pace.used_ns < Pacing.IN_USE_NS:
        rest.tv_sec, rest.tv_nsec = 0, min(pace.credit_ns, <int64_t>Pacing.SLEEP_NS_MAX)
        nanosleep(&rest, NULL)
    else:
        # Offers the core. A lower priority would too, but could starve the job while it holds a lock.
        sched_yield()
    pace.resumed_ns = ew_monotonic_ns()
    pace.credit_ns -= <int64_t>(pace.resumed_ns - now)
    return ahead and now - pace.used_ns < Pacing.RECENT_USE_NS
