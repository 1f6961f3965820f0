"""Which replicas an operation on a key needs, and whether they are there: the quorums of a region's partitions.

The region's members are numbered, 0 is this node; a bit mask is a set of them. Reads of a partition need a quorum of
its read set, writes one of its write set and, while it moves, one of a second write set (Lamport, Malkhi and Zhou,
*Reconfiguring a state machine*, 2010, call that a joint quorum).

Invariant: a region whose partitions are all alike, and all served here, is not `sharded`: it has one placement, and
no key is hashed for it.
"""

cimport cython
from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.digest cimport whole_key_partition
from everwrite.keys.keyspace cimport Keyspace
from everwrite.server.requests.connections.connection cimport Lack
from everwrite.util.coding cimport Slice


cdef extern from *:
    int count_bits "__builtin_popcountll" (unsigned long long mask) noexcept nogil


cdef enum LevelNumber:
    LEVEL_ONE = 1
    LEVEL_LOCAL_QUORUM = 2
    LEVEL_ALL = 3
    LEVELS = 4


cdef enum:
    MEMBERS_MAX = 64
    PARTITION_BITS_MAX = 12
    # Of a write that was made while all partitions were alike: any of them.
    PARTITION_ANY = -1


cdef struct Placement:
    uint64_t read
    uint64_t writes
    uint64_t joint          # 0: there is no second write set
    int read_set            # the number of `read` among the different ones


cdef inline int required_of(int level, uint64_t mask) noexcept nogil:
    """How many of a set of replicas have to take part."""
    cdef int replicas
    if level == LEVEL_ONE or mask == 0:
        return mask != 0
    replicas = count_bits(mask)
    return replicas if level == LEVEL_ALL else replicas // 2 + 1


@cython.final
cdef class Quorums:
    cdef Keyspace keyspace              # has the placement rule; None: the whole-key rule
    cdef readonly int members
    cdef readonly uint64_t alive
    cdef uint64_t acked[MEMBERS_MAX]    # up to where each durably holds this node's own updates
    cdef readonly uint64_t epoch
    cdef readonly bint sharded
    cdef bint alone                     # this node serves every key, and nobody else has to be asked for any
    cdef bint recovering                # this node may lack what it once acknowledged
    cdef int bits                       # of a key's hash that say its placement; 0 when not sharded
    cdef int ring_bits                  # that say its partition, sharded or not; 0 without a ring
    cdef bytearray placed               # the memory of `placements`
    cdef Placement* placements          # by partition
    cdef bytes served                   # the memory of `serving`
    cdef const uint8_t* serving         # bitmap of the partitions that this node coordinates
    cdef bint serves_all                # of them
    cdef list read_masks                # the different read sets
    cdef uint64_t quorum_held           # when not sharded: up to where a quorum, and all, hold this node's updates
    cdef uint64_t all_held
    cdef int required[LEVELS]           # when not sharded: how many of the read set a level needs
    cdef bint short_of[LEVELS]          # and whether too few are alive for a write

    cdef inline int ring_partition(self, Slice key) noexcept nogil:
        return self.partition_among(key, self.ring_bits)

    cdef inline int partition_among(self, Slice key, int bits) noexcept nogil:
        if bits == 0:
            return 0
        if self.keyspace is None:
            return <int>whole_key_partition(key, bits)
        return <int>self.keyspace.placement.partition(key, bits)

    cdef inline int partition_of(self, Slice key) noexcept nogil:
        return self.ring_partition(key) if self.sharded else 0

    cdef inline const Placement* placement(self, int partition) noexcept nogil:
        return &self.placements[partition if self.sharded else 0]

    cdef inline bint coordinates(self, int partition) noexcept nogil:
        return not self.sharded or self.serving[partition >> 3] >> (partition & 7) & 1

    cdef inline bint reached(self, int partition, int level, uint64_t timestamp) noexcept nogil:
        """Whether enough replicas hold this node's updates up to `timestamp`; the partition counts when sharded."""
        if not self.sharded:
            return timestamp <= (self.all_held if level == LEVEL_ALL else self.quorum_held)
        return not self.lacks(partition, level, timestamp, NULL)

    # Whether too few replicas of a partition hold the updates up to `timestamp`; `lack` (or NULL) is of the first set.
    cdef bint lacks(self, int partition, int level, uint64_t timestamp, Lack* lack) noexcept nogil
    # Whether too few replicas of a partition are alive for a read, or a write.
    cdef bint lacks_alive(self, int partition, int level, bint writes, Lack* lack) noexcept nogil
    cdef int _replace(self, bytearray placements, int bits, bytes serving) except -1
    cdef void _note_held(self) noexcept nogil
