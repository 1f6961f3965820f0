"""Delay-based flow control for the bulk data of one connection. Sans-I/O.

A frame cannot overtake bytes that are already in a socket buffer, a router or a TCP proxy, and these hold seconds of a
slow link. The sender therefore keeps only the bandwidth-delay product plus `QUEUE_SECONDS` of bulk data in flight. It
measures the delay with `Probe` messages, which the peer answers with `Receipt` messages.
"""

cimport cython
from libc.stdint cimport int64_t

import math
from collections import deque

__all__ = ["SendWindow"]

QUEUE_SECONDS = 0.1
WINDOW_BYTES_MIN = 64 << 10
WINDOW_BYTES_FIRST = 256 << 10
WINDOW_BYTES_MAX = 16 << 20
BASE_RTT_SECONDS = 10.0  # how long a measurement of the base RTT is trusted

cdef enum:
    CHUNK_BYTES_MAX = 256 << 10
    CHUNKS_PER_WINDOW = 4


@cython.final
cdef class SendWindow:
    """Limits the bulk bytes in flight. Positions count bulk bytes since the connection began; times are seconds.

    Invariant: after `probe`, a window that is not open has an unanswered probe, so a receipt will reopen it.
    """

    def __cinit__(self):
        self.size = WINDOW_BYTES_FIRST
        self.sent = 0
        self._probed = 0
        self._received = 0
        self._received_at = -math.inf
        # Position, send time, and whether no earlier probe was in flight.
        self._probes = deque()
        self._base_rtt = math.inf
        self._base_rtt_at = -math.inf
        self._draining = False

    cpdef bint is_open(self) noexcept:
        """Whether more bulk data may be sent."""
        return self.sent - self._received < self.size and not self._draining

    cpdef int64_t chunk_bytes(self) noexcept:
        """The size of a fragment, and the distance between probes."""
        return min(<int64_t>CHUNK_BYTES_MAX, self.size // CHUNKS_PER_WINDOW)

    cpdef probe(self, double now):
        """Return the position to send in a `Probe` now, or None if none is due."""
        if self.sent - self._probed < self.chunk_bytes():
            return None
        self._probed = self.sent
        self._probes.append((self.sent, now, not self._probes))
        return self.sent

    def receipt(self, double now, position):
        """Handle a `Receipt`. One that does not answer the oldest probe is ignored."""
        if not self._probes or self._probes[0][0] != position:
            return
        _, sent_at, alone = self._probes.popleft()
        rtt, gap, delivered = now - sent_at, now - self._received_at, position - self._received
        if alone or rtt <= self._base_rtt:
            self._base_rtt, self._base_rtt_at = rtt, now
        target = self._base_rtt + QUEUE_SECONDS
        # A busy peer answers late too, but in bursts. Only a slow link also spaces the receipts out.
        if rtt > target and delivered * target < self.size * gap:
            self.size = max(WINDOW_BYTES_MIN, self.size - delivered // 2)
            if now - self._base_rtt_at >= BASE_RTT_SECONDS:
                # The path may have become longer: empty it to measure the base RTT again.
                self._draining = True
        elif 2 * (self.sent - self._received) >= self.size:
            self.size = min(WINDOW_BYTES_MAX, self.size + delivered)
        elif self.size < CHUNKS_PER_WINDOW * CHUNK_BYTES_MAX and delivered * QUEUE_SECONDS > self.size * max(gap, rtt):
            # The link drains a whole window in time, and larger chunks need fewer fragments and probes.
            self.size += delivered
        self._received, self._received_at = position, now
        if not self._probes:
            self._draining = False
