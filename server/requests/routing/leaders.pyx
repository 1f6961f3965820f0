"""The region's leaders by partition; see leaders.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint8_t
from libc.string cimport memset

from everwrite.crdt.clock cimport HybridClock
from everwrite.server.requests.connections.connection cimport monotonic_ns
from everwrite.server.requests.routing.quorums cimport MEMBERS_MAX, Quorums

cdef int64_t STARTING_NS = 2_500_000_000


@cython.final
cdef class Leaders:
    """Until `assign` says otherwise the region has no leases."""

    def __cinit__(self, Quorums quorums not None, HybridClock clock not None):
        self.quorums = quorums
        self.clock = clock
        memset(self.members, NO_MEMBER, sizeof(self.members))
        self.be_patient(STARTING_NS)

    def assign(self, bint leased, masks, dict leaders not None, dict relays not None):
        """Set the roles and routes. Returns whether commands that were let through before may no longer be.

        `masks`: this node's partitions, as `tenure`, `valid`, `leading` and `catching_up` of `LeadersChanged`.
        `leaders`, `relays`: partitions by member number. Raises ValueError for a member that cannot be one.
        """
        cdef int count = 1 << self.quorums.ring_bits, partition
        cdef uint8_t roles[PARTITIONS_MAX]
        cdef bint revoked = leased != self.leased
        if any(not 0 < member < MEMBERS_MAX for member in (*leaders, *relays)):
            raise ValueError(f"other nodes have the numbers 1 to {MEMBERS_MAX - 1}")
        tenure, valid, leading, catching_up = masks
        memset(roles, ROLE_NONE, sizeof(roles))
        for role, mask in enumerate((tenure, valid, leading, leading & ~catching_up), ROLE_LAPSED):
            _fill(roles, count, mask, role)
        self.least_role = ROLE_LEADER
        for partition in range(count):
            revoked |= roles[partition] < ROLE_CATCHING_UP <= self.roles[partition]
            self.roles[partition] = roles[partition]
            self.least_role = min(self.least_role, roles[partition])
        memset(self.members, NO_MEMBER, sizeof(self.members))
        for member, mask in (*relays.items(), *leaders.items()):
            _fill(self.members, count, mask, member)
        self.relays = sum([1 << member for member in relays])
        self.leased, self.catching_up = leased, leased and leading & catching_up != 0
        return revoked

    def renumber(self, list moved not None):
        """Members have other numbers: the new one of each by its old one, -1 for one that is gone."""
        cdef int partition, member
        for partition in range(PARTITIONS_MAX):
            member = self.members[partition]
            if member != NO_MEMBER:
                self.members[partition] = moved[member] if member < len(moved) and moved[member] > 0 else NO_MEMBER

    def renew(self, int64_t until_ns, ceiling):
        """The lease ends at this time of `time.monotonic_ns`, and allows timestamps below `ceiling`."""
        self.until_ns = until_ns
        self.ceiling = ceiling

    cdef void be_patient(self, int64_t nanoseconds) noexcept nogil:
        self.patient_until_ns = max(self.patient_until_ns, monotonic_ns() + nanoseconds)


cdef int _fill(uint8_t* values, int count, object mask, uint8_t value) except -1:
    """Set the values of the partitions in `mask`."""
    cdef bytes bitmap = mask.to_bytes(PARTITIONS_MAX // 8, "little")
    cdef const uint8_t* bits = bitmap
    cdef int partition
    for partition in range(count):
        if bits[partition >> 3] >> (partition & 7) & 1:
            values[partition] = value
    return 0
