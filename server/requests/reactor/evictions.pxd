"""When keys are evicted: a few after each write, so that they share its fsync, and the rest at the end of a round."""

cimport cython

from everwrite.server.requests.eviction.evictor cimport Evictor
from everwrite.server.requests.reactor.events cimport Events
from everwrite.server.requests.reactor.store_round cimport StoreRound


@cython.final
cdef class Evictions:
    cdef Evictor evictor
    cdef StoreRound round
    cdef Events events

    # These two need the store's lock.

    cdef inline void before_command(self) noexcept nogil:
        if self.evictor.active:
            self.evictor.catch_up()

    cdef inline void after_command(self) noexcept nogil:
        if self.evictor.active and self.evictor.catch_up():
            self._after_write()

    # Count keys and evict for a while; the evictor is due.
    cdef void enforce_limits(self) noexcept nogil

    cdef void _after_write(self) noexcept nogil
    cdef bint _evict(self, bint trimming) noexcept nogil
