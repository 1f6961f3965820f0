"""Dates the requests of one connection on the steady clock of the node that receives them. Sans-I/O.

A network can deliver a request after its caller has given up. Run then, a write would overwrite the caller's later
ones. Wall clocks are too far apart to detect that, so each side counts from when it opened the connection, and tells
that age in its heartbeats.
"""

cimport cython
from libc.math cimport INFINITY
from libc.stdint cimport int64_t

__all__ = ["LinkClock"]

# How much slower the peer's steady clock may run; leases assume the same.
cdef double DRIFT_MAX = 0.08
# The interval of heartbeats without a rest. A longer gap is a stall, after which the first message is unreliable.
cdef double GAP_SECONDS_MAX = 1.0


@cython.final
cdef class LinkClock:
    """The age of a connection at both ends, in microseconds. `now` is in seconds of this node's steady clock."""

    def __init__(self, double now):
        self._opened_at = self._heard_at = now
        self._peer_opened_at = INFINITY  # at the latest

    cpdef int64_t age_us(self, double now) noexcept:
        """The age at this end."""
        return <int64_t>((now - self._opened_at) * 1e6)

    def heard(self, double now, int64_t age_us, double rest_seconds=0.0):
        """Take the age that the peer has sent. A delayed message does not spoil what faster ones have shown."""
        drift = DRIFT_MAX * min(max(0.0, now - self._heard_at), GAP_SECONDS_MAX + rest_seconds)
        self._peer_opened_at = min(self._peer_opened_at + drift, now - age_us / 1e6)
        self._heard_at = now

    cpdef int64_t peer_age_us(self, double now) noexcept:
        """A lower bound of the age at the other end, at least 1."""
        return <int64_t>max(1.0, (now - self._peer_opened_at) * 1e6)
