"""Adopting a sweep that was done ahead; see swept.pxd."""

from everwrite.crdt.clock cimport dot_compare
from everwrite.crdt.state cimport Collection, Head, Tally, head_collection
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.packing cimport own_pack
from everwrite.storage.lsm cimport Lsm
from everwrite.storage.overflow cimport has_overflowed
from everwrite.util.status cimport Status

cdef extern from *:
    """
    static _Thread_local void* ew_offered_sweep;
    """
    void* ew_offered_sweep


cdef void offer_sweep(Keyspace shadow) noexcept nogil:
    global ew_offered_sweep
    ew_offered_sweep = <void*>shadow


cdef bint is_sweep_offered() noexcept nogil:
    return ew_offered_sweep != NULL


cdef bint withdraw_sweep() noexcept nogil:
    global ew_offered_sweep
    cdef bint was_offered = ew_offered_sweep != NULL
    ew_offered_sweep = NULL
    return was_offered


cdef int adopt_sweep(Keyspace keys) noexcept nogil:
    cdef void* shadow = ew_offered_sweep
    if not withdraw_sweep() or shadow == <void*>keys:
        return shadow != NULL
    if _copy_derived(&keys.head, &(<Keyspace>shadow).head) < 0 or own_pack(keys) < 0:
        return Status.ERR_MEMORY
    if keys.head.pack.bytes.size == 0:
        keys.pack.size = 0
    keys.sizes.growth = (<Keyspace>shadow).sizes.growth
    keys.order.ranks_unlogged |= (<Keyspace>shadow).order.ranks_unlogged
    return _take_memtable(keys.lsm, (<Keyspace>shadow).lsm) or 1


cdef int _copy_derived(Head* head, const Head* source) noexcept nogil:
    """Copy what a head says about the key's entries."""
    cdef Collection* held
    cdef Collection each
    cdef int i
    for i in range(head.collection_count):
        head.collections[i].count = head.collections[i].levels = 0
        head.collections[i].tally = Tally(0, 0, 0)
    for i in range(source.collection_count):
        each = source.collections[i]
        if (held := head_collection(head, each.kind)) == NULL:
            return Status.ERR_MEMORY
        held.count, held.tally, held.levels = each.count, each.tally, each.levels
        if dot_compare(each.newest, held.newest) > 0:
            held.newest = each.newest
    head.sum, head.field_deadline, head.pack = source.sum, source.field_deadline, source.pack
    return Status.OK


cdef int _take_memtable(Lsm lsm, Lsm view) noexcept with gil:
    """Make the view's memtable the newest frozen one of `lsm`, so that later writes do not go into its files."""
    # What is in files counts towards the next flush, but neither holds up writers nor counts as memory.
    cdef size_t in_files = 0
    if has_overflowed(view.active) and view.active.memory > lsm.memtable_bytes // 4:
        in_files = view.active.memory - lsm.memtable_bytes // 4
    view.active.memory -= in_files
    try:
        if lsm.active.count:
            lsm.freeze(None)
        lsm.active, view.active = view.active, lsm.active
        lsm.active.dead_ranges, view.active.dead_ranges = view.active.dead_ranges, lsm.active.dead_ranges
        lsm.bytes_put += view.bytes_put
        lsm.dead_ranges.clear()
        lsm.freeze(None)
        lsm.set_aside_bytes += in_files
    except MemoryError:
        return Status.ERR_MEMORY
    return Status.OK
