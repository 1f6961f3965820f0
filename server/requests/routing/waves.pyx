"""Group commit across the leaders of a sharded region; see waves.pxd."""

cimport cython
from libc.stdint cimport int64_t

__all__ = ["Waves"]

cdef enum:
    # With fewer commands under way there is little to save, and no write waits for another leader.
    COMMANDS_MIN = 8
    # How long the slower half of a wave is waited for, in multiples of what the faster half took.
    STRAGGLER_FACTOR = 2
    # Returning clients are waited for this fraction of what their wave took.
    RETURN_DIVISOR = 4


@cython.final
cdef class Waves:
    """The waves of one node."""

    cpdef void depart(self, int64_t now, size_t batches, size_t commands) noexcept:
        """Start a wave of `batches`. `commands`: all that this node has in flight, the wave's included."""
        self.began_ns, self.until_ns = now, now + GATHER_NS if commands >= COMMANDS_MIN else 0
        self.batches = self.unanswered = batches
        self.clients, self.gathered, self.expected = self.gathered, 0, 0

    cpdef bint holds(self, int64_t now, size_t unanswered) noexcept:
        """Whether gathered writes must wait. Call it after each answer; `unanswered`: batches of the last wave."""
        cdef int64_t took = now - self.began_ns
        if unanswered < self.unanswered:
            if self.unanswered == self.batches:
                self.expected = self.clients + self.gathered
            if unanswered == 0:
                self.until_ns = min(self.until_ns, now + took // RETURN_DIVISOR)
            elif 2 * unanswered <= self.batches:
                self.until_ns = min(self.until_ns, now + STRAGGLER_FACTOR * took)
            self.unanswered = unanswered
        if now >= self.until_ns or (unanswered == 0 and self.gathered >= self.expected):
            self.until_ns = 0
        return self.until_ns != 0
