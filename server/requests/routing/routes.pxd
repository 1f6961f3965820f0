"""Which node runs a command: the leader of its keys, or else one of their coordinators by the ring.

A write whose keys have their home in another region goes to a leader there. Such nodes have the member numbers from
FIRST_AWAY on, which are in no bit mask.
"""

cimport cython
from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t

from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport Lack
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.quorums cimport Quorums
from everwrite.util.coding cimport Slice

cdef enum:
    COORDINATORS_MAX = 8            # of a partition, that are considered
    FIRST_AWAY = 64


cdef enum Target:
    # Where a command runs: a member's number (0 is this node itself), or one of these.
    TARGET_HERE = -1
    TARGET_SPLIT = -2               # no single node has all of its keys: Python takes it apart
    TARGET_GONE = -3                # nobody who could run it can be reached
    TARGET_LATER = -4               # there is no leader yet, or those who could run it have been tried
    TARGET_NO_QUORUM = -5           # too few replicas are alive; see `Routes.lack`


cdef struct HomeRoute:
    const uint16_t* members         # by partition; NULL: its writes have to wait
    int bits                        # of a partition's number


cdef inline uint64_t member_bit(int member) noexcept nogil:
    """The bit of another node of this region; 0 for any other member."""
    return <uint64_t>1 << member if 0 < member < FIRST_AWAY else 0


@cython.final
cdef class Routes:
    cdef Levels levels
    cdef Quorums quorums
    cdef Leaders leaders
    cdef uint64_t reachable         # bit mask of the members that commands can be sent to
    cdef size_t partitions
    cdef uint8_t* members           # COORDINATORS_MAX of each partition, NO_MEMBER behind the last
    cdef uint32_t* marks            # by partition, to compare with `mark`; scratch of whoever walks over slots
    cdef uint32_t mark
    cdef HomeRoute* homes           # by `Levels.home_of`; NULL while the cluster version leaves them to Python
    cdef list home_tables           # their memory
    cdef size_t home_count
    # Of the command that was routed last: the partition of all its keys, or else PARTITION_ANY; how many they are; at a
    # leader, whether any of them needs a quorum read; and what it lacks for a quorum.
    cdef int partition
    cdef size_t key_count
    cdef bint catching_up
    cdef Lack lack
    cdef int home                   # the number of the home that it has to go to, or wait for; else 0
    cdef bint homed                 # that, or it needs this region to stay the home

    # The member that runs a command, or a Target. `tried`: bit mask of the members that have refused it. What is going
    # to be refused for its form stays here. `Leaders.check` has to precede it.
    cdef int route(self, const Command* command, const Parser* p, int level, int flags, uint64_t tried) noexcept nogil
    # Whether a command is a DBSIZE, RANDOMKEY or SCAN that has to show all acknowledged writes, at a node that holds
    # every key.
    cdef bint lists_at_quorum(self, const Command* command, const Parser* p, int level) noexcept nogil
    # Whether a command has to run whole, and has keys of different replica sets.
    cdef bint crosses_sets(self, const Command* command, const Parser* p) noexcept nogil
    # As `route`, for a read of one key.
    cdef int route_key(self, Slice key, int level) noexcept nogil
    # The member that writes a key in its home region, TARGET_LATER, or TARGET_HERE if this region may write it.
    cdef int route_home(self, Slice key, bint ordered) noexcept nogil

    cdef inline bint has_one_leader(self, size_t home) noexcept nogil:
        return home < self.home_count and self.homes[home].members != NULL and self.homes[home].bits == 0

    cdef int _member_at(self, size_t home, Slice key) noexcept nogil
    cdef int _to_order_home(self, const Command* command, const Parser* p, int home) noexcept nogil
    cdef int _to_home(self, const Command* command, const Parser* p, bint follows) noexcept nogil
    cdef int _to_coordinator(self, const Command* command, const Parser* p, uint64_t tried) noexcept nogil
    cdef int _to_leader(self, const Command* command, const Parser* p, int level, uint64_t tried) noexcept nogil
    cdef int _leader_of(self, int partition, int level, bint writes, uint64_t tried) noexcept nogil
