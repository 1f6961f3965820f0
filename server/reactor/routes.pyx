"""Which node runs a command; routes.pxd says what holds."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memset

from everwrite.server.reactor.quorums cimport MEMBERS_MAX, PARTITION_ANY, Quorums
from everwrite.server.redis.commands cimport KEY_BYTES_MAX, Command, arity_fits
from everwrite.server.redis.key_commands cimport run_dbsize, run_scan
from everwrite.util.coding cimport Slice


cdef int routes_set(Routes* routes, list coordinators) except -1:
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
    routes_free(routes)
    routes.partitions = count
    routes.members = members
    routes.marks = marks
    routes.mark = 0
    return 0


cdef void routes_free(Routes* routes) noexcept nogil:
    free(routes.members)
    free(routes.marks)
    routes.members = NULL
    routes.marks = NULL
    routes.partitions = 0


cdef int _first(const uint8_t* members, uint64_t able) noexcept nogil:
    """The first of a partition's coordinators that is able; TARGET_GONE when none is."""
    cdef int i
    for i in range(COORDINATORS_MAX):
        if members[i] != NO_MEMBER and able >> members[i] & 1:
            return members[i]
    return TARGET_GONE


cdef int route_of_key(const Routes* routes, Quorums quorums, Slice key, uint64_t reachable) noexcept nogil:
    cdef size_t partition = quorums.partition_of(key)
    if quorums.coordinates(<int>partition):
        return 0
    if partition >= routes.partitions:
        return -1
    return max(-1, _first(routes.members + partition * COORDINATORS_MAX, reachable))


cdef int route_of(
    const Routes* routes, Quorums quorums, const Command* command, const Parser* p, uint64_t reachable,
    uint64_t tried, int* partition,
) noexcept nogil:
    cdef size_t key, last, keys = 0
    cdef int each
    cdef uint64_t able = reachable, members
    cdef bint here = True, split
    cdef int i, target
    cdef const uint8_t* at = NULL
    partition[0] = PARTITION_ANY
    if command == NULL:
        return TARGET_HERE
    if command.first_key == 0:
        split = command.run == run_scan or (command.run == run_dbsize and not quorums.serves_all)
        return TARGET_SPLIT if split else TARGET_HERE
    if not arity_fits(command, p.count):
        return TARGET_HERE
    last = command.last_key if command.last_key >= 0 else p.count + command.last_key
    key = command.first_key
    while key <= last and key < p.count:
        if p.args[key].size > KEY_BYTES_MAX:
            return TARGET_HERE
        each = quorums.partition_of(p.args[key])
        if <size_t>each >= routes.partitions:
            return TARGET_GONE
        partition[0] = each if keys == 0 else PARTITION_ANY
        here = here and quorums.coordinates(each)
        at = routes.members + each * COORDINATORS_MAX
        members = 0
        for i in range(COORDINATORS_MAX):
            if at[i] != NO_MEMBER:
                members |= <uint64_t>1 << at[i]
        able &= members
        keys += 1
        key += command.key_step
    if here:
        return TARGET_HERE
    target = _first(at, able & ~tried)
    if target != TARGET_GONE or able == 0:
        return TARGET_SPLIT if target == TARGET_GONE and keys > 1 else target
    return TARGET_LATER
