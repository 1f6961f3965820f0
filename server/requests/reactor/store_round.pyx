"""A round's time and lock; see store_round.pxd."""

cimport cython

from everwrite.server.requests.connections.connection cimport monotonic_ns
from everwrite.server.requests.reactor.events cimport Events


@cython.final
cdef class StoreRound:
    """The current round on the store of `events`."""

    def __cinit__(self, Events events not None):
        self.store = events.store
        self.events = events

    cdef bint is_over(self) noexcept nogil:
        cdef int64_t now
        if not self.over:
            now = monotonic_ns()
            self.over = now > self.ends_ns or (self.write_ns and now > self.locked_ns + self.write_ns and self.wrote())
        return self.over

    cdef bint has_time_to_read(self) noexcept nogil:
        return self.write_ns and monotonic_ns() <= self.ends_ns

    cdef void end(self) noexcept nogil:
        if self.locked:
            self.store.unlock()
            self.locked = False

    cdef void _take_lock(self) noexcept nogil:
        self.store.lock()
        self.locked = True
        self.timestamp = self.store.keyspace.last_timestamp()
        if self.write_ns:
            self.locked_ns = monotonic_ns()
        if self.events.watches_expiry:
            # Before a write can replace an expired key.
            self.events.report_expired()
