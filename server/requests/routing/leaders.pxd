"""The region's leaders by partition, as `LeadersChanged` last told them (docs/internals/protocols/leases.md)."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.clock cimport HybridClock
from everwrite.server.requests.connections.connection cimport FLAG_LEADERLESS, monotonic_ns
from everwrite.server.requests.routing.quorums cimport LEVEL_ONE, PARTITION_ANY, Quorums
from everwrite.util.coding cimport Slice


cdef enum Role:
    # What this node is for a partition; each includes the ones before it.
    ROLE_NONE = 0
    ROLE_LAPSED = 1             # in its tenure, but without a valid lease: held replies wait
    ROLE_HOLDER = 2             # held replies may be sent, but no command runs
    ROLE_CATCHING_UP = 3        # commands run after a quorum read
    ROLE_LEADER = 4


cdef enum:
    PARTITIONS_MAX = 4096
    NO_MEMBER = 255
    # Room below the ceiling for the timestamps of one command.
    CEILING_MARGIN = 50 << 16


@cython.final
cdef class Leaders:
    cdef Quorums quorums
    cdef HybridClock clock
    cdef bint leased
    cdef uint8_t roles[PARTITIONS_MAX]
    cdef uint8_t members[PARTITIONS_MAX]    # where the partition's commands go: its leader, a relay, or NO_MEMBER
    cdef uint64_t relays                    # bit mask of the members that are relays
    cdef int least_role                     # over all partitions
    cdef bint catching_up                   # in any partition
    cdef int64_t until_ns                   # monotonic
    cdef uint64_t ceiling
    cdef uint64_t tenure                    # the start of this node's newest tenure
    cdef uint64_t last_led                  # this node's last write as of its start or the end of a tenure; at least 1
    cdef int64_t patient_until_ns           # until then a missing majority may just be reconnecting
    # As of the last `check`: the wall clock, and whether the lease was valid after it had been read.
    cdef int64_t wall_ms
    cdef bint live

    cdef inline bint governs(self, int level, int flags) noexcept nogil:
        """Whether a command of this level and these flags has to run at the leader."""
        return self.leased and level > LEVEL_ONE and not flags & FLAG_LEADERLESS and self.quorums.members > 1

    cdef inline void check(self) noexcept nogil:
        """Check the lease for the commands that have arrived so far."""
        self.wall_ms = self.clock.now_ms()
        self.live = monotonic_ns() < self.until_ns and (<uint64_t>self.wall_ms << 16) + CEILING_MARGIN < self.ceiling

    cdef inline bint may_run(self) noexcept nogil:
        """Whether the lease allows a command now; the store is locked."""
        return self.live and self.clock.last + CEILING_MARGIN < self.ceiling

    cdef inline int partition_of(self, Slice key) noexcept nogil:
        """The partition of a key, or PARTITION_ANY where it makes no difference."""
        if self.quorums.sharded or (self.leased and self.least_role < ROLE_CATCHING_UP):
            return self.quorums.ring_partition(key)
        return PARTITION_ANY

    cdef inline int role(self, int partition) noexcept nogil:
        return self.least_role if partition == PARTITION_ANY else self.roles[partition]

    cdef void be_patient(self, int64_t nanoseconds) noexcept nogil
