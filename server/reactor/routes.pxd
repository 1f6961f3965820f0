"""Which node runs a command: the coordinators of its keys' partitions, by the ring."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from everwrite.server.reactor.quorums cimport Quorums
from everwrite.server.redis.commands cimport Command
from everwrite.server.redis.resp cimport Parser
from everwrite.util.coding cimport Slice

cdef enum:
    COORDINATORS_MAX = 8            # of a partition, that are considered
    NO_MEMBER = 255


cdef enum Target:
    # Where a command runs: a member's number (0 is this node itself), or one of these.
    TARGET_HERE = -1
    TARGET_SPLIT = -2               # no single node has all of its keys: Python takes it apart
    TARGET_GONE = -3                # nobody who could run it can be reached
    TARGET_LATER = -4               # those who could have been tried


cdef struct Routes:
    size_t partitions
    uint8_t* members                # COORDINATORS_MAX of each partition, NO_MEMBER behind the last
    uint32_t* marks                 # by partition, to compare with `mark`; scratch of whoever walks over slots
    uint32_t mark


# Take over what Python says; see ForwardingConnections.set_routes.
cdef int routes_set(Routes* routes, list coordinators) except -1
cdef void routes_free(Routes* routes) noexcept nogil
# The member that runs a command, or a Target; `reachable` and `tried` are bit masks of members. What is going to be
# refused for its form stays here. `partition` becomes that of its only key, or else PARTITION_ANY.
cdef int route_of(
    const Routes* routes, Quorums quorums, const Command* command, const Parser* p, uint64_t reachable,
    uint64_t tried, int* partition,
) noexcept nogil
# The member that runs commands of a key: 0 this node, -1 nobody who can be reached.
cdef int route_of_key(const Routes* routes, Quorums quorums, Slice key, uint64_t reachable) noexcept nogil
