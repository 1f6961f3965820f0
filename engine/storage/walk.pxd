"""A walk along the entries of a map, or the records of a sorted run, that have a prefix; forwards or in reverse."""

from libc.stdint cimport int64_t
from libc.string cimport memcmp

from everwrite.storage.lsm cimport UNFILTERED, Lsm, LsmIterator
from everwrite.storage.sorted_run cimport RunRecord, run_read
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_bytes, slice_equal, slice_of,
)
from everwrite.util.status cimport Status


cdef struct Walk:
    # Made by walk_init; prefix, edge and the direction are set before the first step.
    LsmIterator* it
    Buffer prefix          # what the entries' keys begin with
    Buffer edge            # where to begin: in reverse, the last one of interest
    bint reverse
    bint beyond_edge       # an entry at the edge itself isn't wanted
    bint started
    int64_t now_ms         # skip what the map's filter hides at this time; see Lsm.bound
    bint in_run            # it reads `run`, from the offset `run_start`, and not the map
    Buffer run
    size_t run_start
    RunRecord record       # where it stands there


cdef inline void walk_prepare(Walk* walk) noexcept nogil:
    """A walk without a source yet. walk_free is due."""
    buffer_init(&walk.prefix)
    buffer_init(&walk.edge)
    buffer_init(&walk.run)
    walk.reverse = walk.beyond_edge = False
    walk.now_ms = UNFILTERED
    walk.it = NULL


cdef inline int walk_use_map(Walk* walk, Lsm lsm) noexcept nogil:
    """Start again in the map. OK or ERR_MEMORY."""
    walk.started = walk.in_run = False
    walk.prefix.size = walk.edge.size = 0
    if walk.it == NULL:
        walk.it = lsm.iterator()
    return Status.OK if walk.it != NULL else Status.ERR_MEMORY


cdef inline int walk_use_run(Walk* walk, Slice run, size_t start) noexcept nogil:
    """Start again in a copy of a run whose records begin at the offset `start`. OK or ERR_MEMORY."""
    walk.started, walk.in_run, walk.run_start = False, True, start
    walk.prefix.size = walk.edge.size = walk.run.size = 0
    return put_bytes(&walk.run, run.data, run.size)


cdef inline int walk_init(Walk* walk, Lsm lsm) noexcept nogil:
    """A walk in the map. OK or ERR_MEMORY; walk_free is due in either case."""
    walk_prepare(walk)
    return walk_use_map(walk, lsm)


cdef int walk_next_in_run(Walk* walk, Slice* rest) noexcept nogil


cdef inline int walk_next(Walk* walk, Lsm lsm, Slice* rest) noexcept nogil:
    """To the next entry: 1, and what stands behind the prefix in its key; 0 at the end; or an error."""
    cdef Slice stored
    cdef int status
    cdef bint on = walk.started
    if walk.in_run and on and not (walk.reverse or walk.prefix.size):
        status = run_read(buffer_slice(&walk.run), walk.record.end, &walk.record)
        rest[0] = walk.record.name
        return status
    if walk.in_run:
        return walk_next_in_run(walk, rest)
    if not on:
        walk.started = True
        status = lsm.bound_to_prefix(walk.it, buffer_slice(&walk.prefix), walk.now_ms)
        if status < 0:
            return status
        if walk.reverse:
            status = lsm.seek_for_prev(walk.it, buffer_slice(&walk.edge))
        else:
            status = lsm.seek(walk.it, buffer_slice(&walk.edge))
        on = status > 0 and walk.beyond_edge and slice_equal(lsm.key(walk.it), buffer_slice(&walk.edge))
    if on:
        status = lsm.prev(walk.it) if walk.reverse else lsm.next(walk.it)
    if status <= 0:
        return status
    stored = lsm.key(walk.it)
    if stored.size < walk.prefix.size or memcmp(stored.data, walk.prefix.data, walk.prefix.size) != 0:
        return 0
    rest[0] = slice_of(stored.data + walk.prefix.size, stored.size - walk.prefix.size)
    return 1


cdef inline void walk_free(Walk* walk, Lsm lsm) noexcept nogil:
    if walk.it != NULL:
        lsm.iterator_free(walk.it)
    buffer_free(&walk.prefix)
    buffer_free(&walk.edge)
    buffer_free(&walk.run)
