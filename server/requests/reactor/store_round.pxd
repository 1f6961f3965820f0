"""One round's time, and its hold on the store: the lock is taken at the first use, and kept until the round ends."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.replica.store cimport Store
from everwrite.server.requests.reactor.events cimport Events


@cython.final
cdef class StoreRound:
    cdef Store store
    cdef Events events
    cdef bint locked
    cdef uint64_t timestamp             # of the store, when it was locked
    cdef int64_t ends_ns                # monotonic, when it has no time for more commands
    cdef bint over
    cdef int64_t write_ns               # how long it may hold the lock if it writes; 0: until `ends_ns`
    cdef int64_t locked_ns              # monotonic; only kept while there is such a limit

    cdef inline void begin(self, int64_t ends_ns) noexcept nogil:
        self.ends_ns, self.over = ends_ns, False

    cdef inline void lock(self) noexcept nogil:
        if not self.locked:
            self._take_lock()

    cdef inline bint wrote(self) noexcept nogil:
        """Whether the round has written to the log."""
        return self.locked and self.store.keyspace.last_timestamp() != self.timestamp

    cdef bint is_over(self) noexcept nogil
    # Whether a round that is over has only used up its `write_ns`.
    cdef bint has_time_to_read(self) noexcept nogil
    # Unlock the store, if the round has locked it.
    cdef void end(self) noexcept nogil

    cdef void _take_lock(self) noexcept nogil
