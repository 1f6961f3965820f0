"""Which node runs a command; routes.pxd says what holds."""

cimport cython
from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memset

from everwrite.server.commands.handlers.scan_commands cimport run_scan
from everwrite.server.commands.handlers.internal.once_commands cimport run_once
from everwrite.server.commands.resp.dispatch cimport (
    FAMILY_WRITE, KEY_BYTES_MAX, Command, KeyWalk, arity_fits, keys_begin, keys_next,
)
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport FLAG_FOLLOWS, monotonic_ns
from everwrite.server.requests.routing.leaders cimport NO_MEMBER, ROLE_CATCHING_UP, Leaders
from everwrite.server.requests.routing.levels cimport FLAG_UNORDERED, HOME_HERE, OWNED, Levels, is_data_command
from everwrite.server.requests.routing.quorums cimport LEVEL_ALL, LEVEL_ONE, MEMBERS_MAX, PARTITION_ANY, Placement
from everwrite.util.coding cimport Slice


@cython.final
cdef class Routes:
    """The coordinators of each partition, and the choice between them and the leaders."""

    def __cinit__(self, Levels levels not None):
        self.levels = levels
        self.leaders = levels.leaders
        self.quorums = levels.leaders.quorums

    def __dealloc__(self):
        free(self.members)
        free(self.marks)
        free(self.homes)

    def set_homes(self, list tables not None):
        """Set for each home, by its number, the members that lead its partitions: a power of two of u16, or none."""
        cdef HomeRoute* homes = <HomeRoute*>calloc(len(tables) + 1, sizeof(HomeRoute))
        cdef size_t number
        cdef bytes table
        if homes == NULL:
            raise MemoryError("out of memory")
        for number in range(len(tables)):
            if table := tables[number]:
                homes[number] = HomeRoute(<const uint16_t*><const char*>table, len(table).bit_length() - 2)
        free(self.homes)
        self.homes, self.home_tables, self.home_count = homes, tables, len(tables)

    def set_coordinators(self, list coordinators not None):
        """Set the members that coordinate each partition, in the order of preference."""
        cdef size_t partition, count = len(coordinators)
        cdef int i
        cdef uint8_t* members
        cdef uint32_t* marks
        if any(not 0 <= member < MEMBERS_MAX for each in coordinators for member in each):
            raise ValueError(f"a region has at most {MEMBERS_MAX} nodes")
        members = <uint8_t*>malloc(count * COORDINATORS_MAX)
        marks = <uint32_t*>calloc(count, sizeof(uint32_t))
        if members == NULL or marks == NULL:
            free(members)
            free(marks)
            raise MemoryError("out of memory")
        memset(members, NO_MEMBER, count * COORDINATORS_MAX)
        for partition in range(count):
            for i, member in enumerate(coordinators[partition][:COORDINATORS_MAX]):
                members[partition * COORDINATORS_MAX + i] = member
        free(self.members)
        free(self.marks)
        self.partitions = count
        self.members = members
        self.marks = marks
        self.mark = 0

    cdef int route(self, const Command* command, const Parser* p, int level, int flags, uint64_t tried) noexcept nogil:
        cdef bint split
        cdef int target, home = 0
        self.partition = PARTITION_ANY
        self.key_count = self.home = 0
        self.catching_up = self.homed = False
        if command == NULL:
            return TARGET_HERE
        if not command.keyed:
            split = arity_fits(command, p.count) and (
                command.run == run_scan
                or (command.listing and (self.leaders.governs(level, flags) or not self.quorums.serves_all))
            )
            return TARGET_SPLIT if split and self.quorums.sharded else TARGET_HERE
        if not arity_fits(command, p.count):
            return TARGET_HERE
        if command.run == NULL and command.creates:
            # Python routes its own writes. In a batch they would leave no record, so reply recovery would repeat them.
            return TARGET_HERE
        if self.levels.order_count and self.homes != NULL and command.run != NULL and level != LEVEL_ONE:
            if not flags & FLAG_UNORDERED and (flags & FLAG_FOLLOWS or self.levels.is_ordered(command, p)):
                home = self.levels.order_home(command, p)
        if home:
            if (target := self._to_order_home(command, p, home)) != TARGET_HERE:
                return target
        elif self.levels.home_count and self.homes != NULL and command.run != NULL:
            if (target := self._to_home(command, p, flags & FLAG_FOLLOWS)) != TARGET_HERE:
                return target
        if self.leaders.governs(level, flags) and is_data_command(command, p):
            return self._to_leader(command, p, level, tried)
        return self._to_coordinator(command, p, tried)

    cdef bint lists_at_quorum(self, const Command* command, const Parser* p, int level) noexcept nogil:
        if self.quorums.sharded or not self.leaders.governs(level, 0) or not arity_fits(command, p.count):
            return False
        return command.listing

    cdef bint crosses_sets(self, const Command* command, const Parser* p) noexcept nogil:
        cdef KeyWalk walk = keys_begin(command, p.args, p.count)
        cdef const Placement* first = NULL
        cdef const Placement* other
        cdef int partition, leader = NO_MEMBER
        if not self.quorums.sharded or command.only_key or command.divisible:
            return False
        while keys_next(&walk) and walk.key.size <= KEY_BYTES_MAX:
            partition = self.quorums.partition_of(walk.key)
            other = self.quorums.placement(partition)
            if first == NULL:
                first, leader = other, _known_leader(self.leaders, partition)
            elif not (_has_set(first, other.read) or _has_set(first, other.writes) or _has_set(first, other.joint)):
                return True
            elif first.read != other.read and (first.writes != other.writes or first.joint != other.joint):
                # One has arrived where the other is going. Two leaders stay for as long as the fill takes.
                if leader != NO_MEMBER and _known_leader(self.leaders, partition) not in (leader, NO_MEMBER):
                    return True
        return False

    cdef int route_key(self, Slice key, int level) noexcept nogil:
        cdef int partition = self.quorums.ring_partition(key)
        if self.leaders.governs(level, 0):
            return self._leader_of(partition, level, False, 0)
        if self.quorums.coordinates(partition):
            return TARGET_HERE
        if <size_t>partition >= self.partitions:
            return TARGET_GONE
        return _first(self.members + partition * COORDINATORS_MAX, self.reachable)

    cdef int route_home(self, Slice key, bint ordered) noexcept nogil:
        cdef int home = self.levels.order_home_of(key) if ordered and self.levels.order_count else 0
        return self._member_at(home if 0 < home < OWNED else self.levels.home_of(key), key)

    cdef int _member_at(self, size_t home, Slice key) noexcept nogil:
        if home <= HOME_HERE:
            return TARGET_HERE
        if home >= self.home_count or self.homes[home].members == NULL:
            return TARGET_LATER
        return self.homes[home].members[self.quorums.partition_among(key, self.homes[home].bits)]

    cdef int _to_order_home(self, const Command* command, const Parser* p, int home) noexcept nogil:
        cdef KeyWalk walk = keys_begin(command, p.args, p.count)
        cdef int target = TARGET_HERE
        self.homed = True
        while home != HOME_HERE and keys_next(&walk):
            if self.key_count == 0:
                target, self.home = self._member_at(home, walk.key), home
            self.key_count += 1
        return target

    cdef int _to_home(self, const Command* command, const Parser* p, bint follows) noexcept nogil:
        cdef KeyWalk walk = keys_begin(command, p.args, p.count)
        cdef bint writes = command.family == FAMILY_WRITE, split = False
        cdef int each, target = TARGET_HERE, home = 0
        cdef size_t count = 0
        if not (writes or follows):
            return TARGET_HERE
        while keys_next(&walk):
            each = self.route_home(walk.key, False)
            split |= count > 0 and each != target
            count += 1
            if target == TARGET_HERE and each != TARGET_HERE:
                target, home = each, self.levels.home_of(walk.key)
            self.homed |= self.levels.homes.level(walk.key) != 0
        if home == 0 or not (self.levels.writes_away(command, p) if writes else not split):
            return TARGET_HERE
        self.key_count, self.home, self.homed = count, home, True
        return TARGET_SPLIT if split and command.divisible else target

    cdef int _to_coordinator(self, const Command* command, const Parser* p, uint64_t tried) noexcept nogil:
        cdef KeyWalk walk = keys_begin(command, p.args, p.count)
        cdef uint64_t able = self.reachable, members
        cdef bint here = True
        cdef int i, each, target
        cdef const uint8_t* at = NULL
        while keys_next(&walk):
            if walk.key.size > KEY_BYTES_MAX:
                return TARGET_HERE
            each = self.quorums.partition_of(walk.key)
            if <size_t>each >= self.partitions:
                return TARGET_GONE if self.quorums.sharded else TARGET_HERE
            self.partition = each if not self.key_count or each == self.partition else PARTITION_ANY
            self.key_count += 1
            here = here and self.quorums.coordinates(each)
            at = self.members + each * COORDINATORS_MAX
            members = 0
            for i in range(COORDINATORS_MAX):
                if at[i] != NO_MEMBER:
                    members |= <uint64_t>1 << at[i]
            able &= members
        if here:
            return TARGET_HERE
        target = _first(at, able & ~tried)
        if target != TARGET_GONE or able == 0:
            return TARGET_SPLIT if target == TARGET_GONE and self.key_count > 1 else target
        return TARGET_LATER

    cdef int _to_leader(self, const Command* command, const Parser* p, int level, uint64_t tried) noexcept nogil:
        cdef KeyWalk walk = keys_begin(command, p.args, p.count)
        cdef int each, partition, target = TARGET_HERE
        cdef bint split = False, later = False
        while keys_next(&walk):
            if walk.key.size > KEY_BYTES_MAX:
                return TARGET_HERE
            partition = self.quorums.ring_partition(walk.key)
            each = self._leader_of(partition, level, command.family == FAMILY_WRITE, tried)
            if each == TARGET_GONE or each == TARGET_NO_QUORUM:
                return each
            if command.run == run_once and each > 0 and self.quorums.placement(partition).read & 1:
                # The record of an earlier attempt may be in this node's log alone.
                each = each if self.quorums.acked[each] >= self.leaders.last_led else TARGET_LATER
            self.partition = partition if not self.key_count or partition == self.partition else PARTITION_ANY
            self.key_count += 1
            self.catching_up |= self.leaders.roles[partition] == ROLE_CATCHING_UP
            later |= each == TARGET_LATER
            split |= self.key_count > 1 and each != target
            target = each
        return TARGET_LATER if later else TARGET_SPLIT if split else target

    cdef int _leader_of(self, int partition, int level, bint writes, uint64_t tried) noexcept nogil:
        cdef int member = self.leaders.members[partition]
        if <size_t>partition >= self.partitions:
            return TARGET_GONE
        if member != NO_MEMBER and (self.reachable & ~tried) >> member & 1:
            return member
        if not self.quorums.lacks_alive(partition, level, writes, &self.lack):
            if self.leaders.roles[partition] >= ROLE_CATCHING_UP and self.leaders.may_run():
                return TARGET_HERE
            return TARGET_LATER
        if level < LEVEL_ALL and monotonic_ns() < self.leaders.patient_until_ns:
            return TARGET_LATER
        return TARGET_NO_QUORUM if self.lack.received else TARGET_GONE


cdef inline bint _has_set(const Placement* placement, uint64_t members) noexcept nogil:
    """Whether a partition is on a replica set, or is moving to it or from it."""
    return members and members in (placement.read, placement.writes, placement.joint)


cdef inline int _known_leader(Leaders leaders, int partition) noexcept nogil:
    """The member that leads a partition, or NO_MEMBER."""
    return 0 if leaders.roles[partition] >= ROLE_CATCHING_UP else leaders.members[partition]


cdef int _first(const uint8_t* members, uint64_t able) noexcept nogil:
    """The first of a partition's coordinators that is able; TARGET_GONE when none is."""
    cdef int i
    for i in range(COORDINATORS_MAX):
        if members[i] != NO_MEMBER and able >> members[i] & 1:
            return members[i]
    return TARGET_GONE
