"""Lists of members with scores; see scored_members.pxd."""

from libc.stdlib cimport qsort

from everwrite.types.sorted_sets.sorted_sets cimport Selection
from everwrite.replica.store cimport Store
from everwrite.server.commands.types.sorted_sets.sorted_set_commands cimport reserve_selection, store_selection
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, put_bytes, put_u8, slice_of


cdef void scored_init(ScoredList* found) noexcept nogil:
    buffer_init(&found.items)
    buffer_init(&found.names)
    found.count = 0


cdef void scored_free(ScoredList* found) noexcept nogil:
    buffer_free(&found.items)
    buffer_free(&found.names)


cdef int scored_add(ScoredList* found, Slice member, double score, double order) noexcept nogil:
    cdef Scored item = Scored(found.names.size, slice_of(NULL, member.size), score, order)
    # The extra byte gives an empty member an offset of its own.
    cdef int status = (
        put_bytes(&found.names, member.data, member.size)
        or put_u8(&found.names, 0)
        or put_bytes(&found.items, &item, sizeof(Scored))
    )
    found.count += status == 0
    return status


cdef void scored_finish(ScoredList* found, ScoredOrder compare) noexcept nogil:
    cdef size_t i
    for i in range(found.count):
        scored_at(found, i).member.data = found.names.data + scored_at(found, i).offset
    if compare != NULL and found.count:
        qsort(found.items.data, found.count, sizeof(Scored), compare)


cdef void scored_store(Store store, Call* call, Slice key, const ScoredList* found) noexcept nogil:
    cdef Selection stored
    cdef size_t i
    if reserve_selection(call, found.count, &stored):
        for i in range(found.count):
            stored.members[i], stored.scores[i] = scored_at(found, i).member, scored_at(found, i).score
        store_selection(store, call, key, &stored)
