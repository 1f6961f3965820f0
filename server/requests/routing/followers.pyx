"""The choice of the followers that complete quorums; see followers.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memset

from everwrite.server.requests.connections.connection cimport Connection, monotonic_ns
from everwrite.server.requests.routing.held_replies cimport HeldReplies, Span
from everwrite.server.requests.routing.leaders cimport ROLE_NONE
from everwrite.server.requests.routing.quorums cimport LEVEL_ONE, PARTITION_ANY, Placement, count_bits, required_of

cdef enum:
    # Shorter than `relaxed_interval`: otherwise another follower would release the reply, and hide the slow one.
    SLOW_NS = 35_000_000
    AVOIDED_NS = 1_000_000_000
    AVOIDED_FACTOR_MAX = 32
    # A lag that relaxed batches do not explain.
    LAGGING_MS = 500
    WEIGHT_SLOW = -1
    WEIGHT_LAGGING = -2


@cython.final
cdef class Followers:
    """Chooses among the replicas of the keys that `replies` wait for."""

    def __cinit__(self, HeldReplies replies):
        self.replies, self.quorums = replies, replies.quorums

    cdef uint64_t awaited(self) noexcept nogil:
        cdef uint64_t chosen = 1
        cdef int64_t now = monotonic_ns()
        cdef int partition = PARTITION_ANY, level = LEVEL_ONE
        cdef const Placement* placement
        cdef const Span* span
        cdef Connection* c
        cdef size_t i, at
        for i in range(self.replies.connections.held.size):
            c = self.replies.connections.held.items[i]
            for at in range(c.held.reached, c.held.spans.size // sizeof(Span)):
                span = <Span*>c.held.spans.data + at
                # The session's next write may go to any other leader, which has to wait for this one.
                if span.all_until_ns or (span.in_session and self.quorums.sharded):
                    return self.quorums.alive & ~<uint64_t>1
                if span.level == LEVEL_ONE or (span.level == level and span.partition == partition):
                    continue
                if span.partition == PARTITION_ANY and self.quorums.sharded:
                    return self.quorums.alive & ~<uint64_t>1
                partition, level = span.partition, span.level
                placement = self.quorums.placement(partition)
                chosen = self._complete_quorum(chosen, placement.writes, level, now)
                chosen = self._complete_quorum(chosen, placement.joint, level, now)
        return chosen & ~<uint64_t>1

    cdef uint64_t _complete_quorum(self, uint64_t chosen, uint64_t replicas, int level, int64_t now) noexcept nogil:
        """Add live replicas to `chosen` until it has a quorum of them."""
        cdef uint64_t candidates = replicas & self.quorums.alive & ~chosen
        cdef int member, best
        while candidates and count_bits(chosen & replicas) < required_of(level, replicas):
            best = -1
            for member in range(self.quorums.members):
                if candidates >> member & 1 and (best < 0 or self._is_better(member, best, now)):
                    best = member
            if best < 0:
                break
            chosen |= <uint64_t>1 << best
            candidates &= ~chosen
        return chosen

    cdef int _weight(self, int member, int rival, int64_t now) noexcept nogil:
        cdef uint64_t acked = self.quorums.acked[member], rivals = self.quorums.acked[rival]
        if acked < rivals and (rivals - acked) >> 16 > LAGGING_MS:
            return WEIGHT_LAGGING
        return WEIGHT_SLOW if now < self.slow_until_ns[member] else self.weights[member]

    cdef bint _is_better(self, int member, int other, int64_t now) noexcept nogil:
        cdef int weight = self._weight(member, other, now), others = self._weight(other, member, now)
        cdef int64_t slow_at = self.slow_at_ns[member], others_at = self.slow_at_ns[other]
        if weight == others == WEIGHT_SLOW and slow_at != others_at:
            return slow_at < others_at
        # Of equals, the one that is further ahead answers sooner.
        return weight > others or (weight == others and self.quorums.acked[member] > self.quorums.acked[other])

    cdef void weigh(self) noexcept nogil:
        cdef int partition, member
        memset(self.weights, 0, sizeof(self.weights))
        for partition in range(1 << self.quorums.bits):
            if self.replies.leaders.roles[partition] != ROLE_NONE:
                for member in range(MEMBERS_MAX):
                    self.weights[member] += self.quorums.placement(partition).writes >> member & 1

    cdef void forget(self) noexcept nogil:
        memset(self.slow_until_ns, 0, sizeof(self.slow_until_ns))

    cdef bint note_slow(self, int64_t now) noexcept nogil:
        cdef uint64_t awaited = self.awaited(), owing
        cdef const Placement* placement
        cdef const Span* span
        cdef Connection* c
        cdef size_t i
        cdef int member
        # The replacement of a slow member gets as much time.
        if now - self.switched_ns < SLOW_NS:
            return False
        for i in range(self.replies.connections.held.size):
            c = self.replies.connections.held.items[i]
            if now - c.counts.calls_ns < SLOW_NS or c.held.reached * sizeof(Span) == c.held.spans.size:
                continue
            span = <Span*>c.held.spans.data + c.held.reached
            placement = self.quorums.placement(max(span.partition, 0))
            owing = awaited & (placement.writes | placement.joint) if span.level > LEVEL_ONE else 0
            for member in range(1, self.quorums.members):
                if owing >> member & 1 and self.quorums.acked[member] < span.timestamp:
                    self._avoid(member, now)
        return self.awaited() != awaited

    cdef void _avoid(self, int member, int64_t now) noexcept nogil:
        """Avoid a member, twice as long as last time if it is slow again at once."""
        cdef int64_t since = now - self.slow_until_ns[member], period = AVOIDED_NS
        self.slow_at_ns[member] = self.switched_ns = now
        if since < 0:
            return
        if since < period:
            period = min(2 * self.avoided_ns[member], period * AVOIDED_FACTOR_MAX)
        self.avoided_ns[member], self.slow_until_ns[member] = period, now + period
