"""The native path of commands in a causal session; see sessions.pxd."""

from everwrite.crdt.clock cimport AFTER, EQUAL, Dot, Vector, vector_compare, vector_covers, vector_raise
from everwrite.crdt.guarded_clock cimport GuardedClock
from everwrite.crdt.state cimport SPACE_USER, ContextWalk, Row, context_next, context_walk
from everwrite.replica.repair.read_repair cimport put_dependencies
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.noop_writes cimport NoopProbe, noop_probe, noop_record, noop_watch
from everwrite.server.commands.resp.dispatch cimport (
    FAMILY_WRITE, KEY_BYTES_MAX, Call, Command, KeyWalk, keys_begin, keys_next,
)
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.routing.levels cimport HOME_ARRIVING, Levels
from everwrite.util.coding cimport Slice


cdef bint session_begin(
    Store store, Levels levels, const Connection* c, const Command* command, Call* call, Vector* seen
) noexcept nogil:
    cdef KeyWalk walk = keys_begin(command, c.parser.args, c.parser.count)
    cdef int order = vector_compare(&store.keyspace.applied, &c.session.seen)
    cdef NoopProbe probe
    seen.size = 0
    if order != EQUAL and order != AFTER and c.session.causal:
        return False
    while c.session.causal and keys_next(&walk):
        if not session_read(store, levels, walk.key, seen):
            return False
    if command.family != FAMILY_WRITE or (<GuardedClock>store.clock).refuses_writes:
        return True
    walk = keys_begin(command, c.parser.args, c.parser.count)
    while keys_next(&walk):
        if command.encloses:
            noop_watch(call, walk.key)  # its WATCH may have run at another node
        probe = noop_probe(store.keyspace, call, walk.key)
        # As `Row.may_create`. A failure, such as a full disk, is reported by the slow path, or by the write itself.
        if put_dependencies(store, walk.key, &c.session.seen, command.creates or command.spec_count > 1) < 0:
            return not c.session.causal
        noop_record(store.keyspace, &probe)
    return True


cdef bint session_read(Store store, Levels levels, Slice key, Vector* seen) noexcept nogil:
    if key.size <= KEY_BYTES_MAX and not _look(store, key, seen):
        return False
    return not (levels.home_count and levels.is_away(key) and _may_be_superseded(store, levels, key))


cdef bint _may_be_superseded(Store store, Levels levels, Slice key) noexcept with gil:
    """Whether this replica of a key may be outside its owner's history. The slow path then waits, or refuses."""
    if levels.homes.level(key) == HOME_ARRIVING:
        return True
    fences = store.keyspace.fences
    return fences is not None and key.size <= KEY_BYTES_MAX and fences.is_tainted(key.data[: key.size])


cdef bint _look(Store store, Slice key, Vector* seen) noexcept nogil:
    """Add a key's causal context to `seen`, and what its writers had seen. False if some of the latter is missing."""
    cdef ContextWalk walk
    cdef const Row* row
    cdef Dot dot
    cdef size_t i
    cdef int failed = 0
    if store.keyspace.load(SPACE_USER, key) < 0:
        return False
    walk = context_walk(&store.keyspace.head, store.keyspace.background())
    while context_next(&walk, &dot):
        failed |= vector_raise(seen, dot.origin, dot.timestamp) < 0
    for i in range(store.keyspace.head.size):
        row = &store.keyspace.head.rows[i]
        if row.seen and not vector_covers(&store.keyspace.horizon.base, row.origin, row.seen):
            # Whether the rest can still come is a question of membership.
            failed |= not vector_covers(&store.keyspace.applied, row.origin, row.seen)
            failed |= vector_raise(seen, row.origin, row.seen) < 0
    return not failed
