"""The quorums of a region's partitions: see quorums.pxd."""

from libc.stdint cimport uint8_t, uint64_t

from cpython.bytearray cimport PyByteArray_AS_STRING
from cpython.bytes cimport PyBytes_AS_STRING

from everwrite.util.arguments cimport bytes_slice

cdef uint64_t EVERYTHING = 0xffffffffffffffff


cdef bint _too_few(uint64_t present, uint64_t mask, int level, Lack* lack) noexcept nogil:
    cdef int received = count_bits(present & mask), required = required_of(level, mask)
    if received >= required:
        return False
    if lack != NULL:
        lack.received = received
        lack.required = required
    return True


cdef class Quorums:
    """The region's members and the quorums of its partitions.

    Thread safety: none. Until `set_members` was called this node is alone; until `set_ring` was, every member is a
    replica of every key.
    """

    def __cinit__(self):
        self._replace(bytearray(sizeof(Placement)), 0, b"\1")
        self.set_members(1, [EVERYTHING])

    def set_members(self, uint64_t alive, acked):
        """Say which members are alive, and how far each durably holds this node's own updates (timestamps).

        The first member is this node. Raises ValueError for more than 64 of them.
        """
        cdef int i
        if not 0 < len(acked) <= MEMBERS_MAX:
            raise ValueError(f"a region has 1 to {MEMBERS_MAX} data nodes, not {len(acked)}")
        self.members = len(acked)
        self.alive = alive
        self.alone = self.members == 1 and not self.sharded
        for i in range(self.members):
            self.acked[i] = acked[i]
        if self.epoch == 0:
            self.placements.read = self.placements.writes = EVERYTHING >> (MEMBERS_MAX - self.members)
        self._note_held()

    def set_acked(self, int member, uint64_t timestamp):
        """Say how far one other member durably holds this node's own updates. Raises ValueError if it is none."""
        if not 0 < member < self.members:
            raise ValueError(f"there is no other member with the number {member}")
        self.acked[member] = timestamp
        self._note_held()

    def set_ring(self, uint64_t epoch, int bits, bytes serving not None, read, writes, joint):
        """Say which quorums the operations on each of 2**bits partitions need.

        `read`, `writes`, `joint`: a mask of members by partition, `joint` 0 where there is no second write set.
        `serving`: a bitmap, least significant bit first, of the partitions that this node coordinates.
        Call `set_members` afterwards: until then nothing counts as held. Returns whether what was asked before has to
        be asked again. Raises ValueError for what doesn't fit together.
        """
        cdef int count = 1 << bits, i
        cdef Placement* placement
        cdef bint alike, again
        if epoch == 0 or not 0 <= bits <= PARTITION_BITS_MAX:
            raise ValueError(f"a ring has an epoch from 1 on, and at most {1 << PARTITION_BITS_MAX} partitions")
        if not len(read) == len(writes) == len(joint) == count or len(serving) != (count + 7) // 8:
            raise ValueError(f"a ring of {count} partitions has as many sets of each kind, and as many bits")
        placements = bytearray(count * sizeof(Placement))
        numbers = {}
        for i in range(count):
            placement = <Placement*>PyByteArray_AS_STRING(placements) + i
            placement.read = read[i]
            placement.writes = writes[i]
            placement.joint = joint[i]
            placement.read_set = numbers.setdefault(read[i], len(numbers))
        self.serves_all = all(serving[i >> 3] >> (i & 7) & 1 for i in range(count))
        alike = len(set(zip(read, writes, joint))) == 1 and self.serves_all
        again = epoch != self.epoch or alike == self.sharded
        again = again or any(before & ~now for before, now in zip(self.served, serving))
        self.epoch = epoch
        self.ring_bits = bits
        self.read_masks = list(numbers)
        self.sharded = not alike
        self.alone = self.members == 1 and alike
        self._replace(placements, 0 if alike else bits, serving)
        self.quorum_held = self.all_held = 0
        return again

    def serves(self, bytes key not None):
        """Whether this node coordinates what clients do with a key."""
        return bool(self.coordinates(self.partition_of(bytes_slice(key))))

    def to_ask(self, bytes key not None, int level):
        """Whom an operation on a key at this level asks first: their mask, and how many of them have to answer.

        Both count this node when it is one of them.
        """
        cdef uint64_t mask = self.placement(self.partition_of(bytes_slice(key))).read
        return mask, required_of(level, mask)

    def to_hold(self, bytes key not None):
        """The members that have to hold a write of a key: the masks of both sets, 0 where there is no second."""
        cdef const Placement* placement = self.placement(self.partition_of(bytes_slice(key)))
        return placement.writes, placement.joint

    def too_few_alive(self, bytes key not None, int level, *, bint writes):
        """None when enough replicas are alive for an operation on a key, or else (alive, required)."""
        cdef Lack lack
        if self.lacks_alive(self.partition_of(bytes_slice(key)), level, writes, &lack):
            return lack.received, lack.required
        return None

    def too_few_hold(self, bytes key not None, int level, uint64_t timestamp):
        """None when enough of a key's replicas hold the updates up to `timestamp`, or else (received, required)."""
        cdef Lack lack
        if self.lacks(self.partition_of(bytes_slice(key)), level, timestamp, &lack):
            return lack.received, lack.required
        return None

    cdef int _replace(self, bytearray placements, int bits, bytes serving) except -1:
        self.placed = placements
        self.placements = <Placement*>PyByteArray_AS_STRING(placements)
        self.served = serving
        self.serving = <const uint8_t*>PyBytes_AS_STRING(serving)
        self.bits = bits
        return 0

    cdef bint lacks(self, int partition, int level, uint64_t timestamp, Lack* lack) noexcept nogil:
        cdef const Placement* placement
        cdef uint64_t holders = 0
        cdef int i, first = partition, last = partition
        if not self.sharded:
            first = last = 0
        elif partition == PARTITION_ANY:
            first, last = 0, (1 << self.bits) - 1
        for i in range(self.members):
            holders |= <uint64_t>(self.acked[i] >= timestamp) << i
        for i in range(first, last + 1):
            placement = &self.placements[i]
            if _too_few(holders, placement.writes, level, lack) or _too_few(holders, placement.joint, level, lack):
                return True
        return False

    cdef bint lacks_alive(self, int partition, int level, bint writes, Lack* lack) noexcept nogil:
        cdef const Placement* placement = self.placement(partition)
        if _too_few(self.alive, placement.read, level, lack):
            return True
        return writes and (
            _too_few(self.alive, placement.writes, level, lack) or _too_few(self.alive, placement.joint, level, lack)
        )

    cdef void _note_held(self) noexcept nogil:
        """Find what the one placement's replicas hold, and who is there of them."""
        cdef uint64_t timestamp
        cdef int i, level
        self.quorum_held = self.all_held = 0
        if self.sharded:
            return
        for level in range(LEVEL_ONE, LEVELS):
            self.required[level] = required_of(level, self.placements.read)
            self.short_of[level] = self.lacks_alive(0, level, True, NULL)
        for i in range(self.members):
            timestamp = self.acked[i]
            if timestamp > self.quorum_held and not self.lacks(0, LEVEL_LOCAL_QUORUM, timestamp, NULL):
                self.quorum_held = timestamp
            if timestamp > self.all_held and not self.lacks(0, LEVEL_ALL, timestamp, NULL):
                self.all_held = timestamp
