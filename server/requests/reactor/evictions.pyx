"""Evictions within rounds; see evictions.pxd."""

cimport cython
from libc.stdint cimport int64_t

from everwrite.server.requests.connections.connection cimport monotonic_ns
from everwrite.server.requests.eviction.evictor cimport Evictor
from everwrite.server.requests.reactor.store_round cimport StoreRound
from everwrite.util.coding cimport buffer_slice

cdef enum:
    EVICTIONS_PER_WRITE_MAX = 32
    ENFORCING_NS_MAX = 2000000          # of one round


@cython.final
cdef class Evictions:
    """Runs `evictor`, and announces its victims."""

    def __cinit__(self, Evictor evictor not None, StoreRound store_round not None):
        self.evictor = evictor
        self.round = store_round
        self.events = store_round.events

    cdef void enforce_limits(self) noexcept nogil:
        cdef int64_t until_ns = monotonic_ns() + ENFORCING_NS_MAX
        self.round.lock()
        self.evictor.leaders.check()
        if self.events.replies.store_failed or self.events.connections.draining:
            self.evictor.due = False
        elif self.evictor.prepare(until_ns):
            while self.evictor.due:
                self.evictor.due = not self.events.connections.pause and self._evict(True)
                if monotonic_ns() > until_ns:
                    break

    cdef void _after_write(self) noexcept nogil:
        cdef int evictions = 0
        while evictions < EVICTIONS_PER_WRITE_MAX and self._evict(False):
            evictions += 1
        self.evictor.due |= evictions == EVICTIONS_PER_WRITE_MAX

    cdef bint _evict(self, bint trimming) noexcept nogil:
        if not self.evictor.evict(trimming):
            return False
        if self.events.watches_evictions and self.evictor.victim_was_live:
            self.events.tell_evicted(buffer_slice(&self.evictor.victim))
        return True
