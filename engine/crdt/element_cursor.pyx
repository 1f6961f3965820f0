"""The element cursor; see element_cursor.pxd."""

from libc.stdint cimport uint8_t

from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.packs cimport pack_decode, pack_find
from everwrite.crdt.scores cimport SCORE_SIZE, element_score, sortable
from everwrite.crdt.state cimport (
    PACK_HEADER, SPACE_ORDER, Element, Head, collection_key, element_clear, element_decode, element_free, element_init,
    element_key, element_live,
)
from everwrite.storage.lsm cimport Lsm, Pin, pin_release
from everwrite.storage.sorted_run cimport RunRecord, run_find, run_read, run_replace
from everwrite.storage.walk cimport Walk, walk_use_map, walk_use_run
from everwrite.util.coding cimport Buffer, Slice, buffer_reserve, buffer_slice, empty_slice, put_bytes, store_u64_big
from everwrite.util.status cimport Status, fault_corrupt


cdef inline int _decoded(int status) noexcept nogil:
    return fault_corrupt(b"key state", 0, b"an element can't be decoded") if status < 0 else Status.OK


cdef inline int _start_at_prefix(Walk* walk) noexcept nogil:
    return put_bytes(&walk.edge, walk.prefix.data, walk.prefix.size)


cdef int aim_at_elements(Walk* walk, Lsm lsm, Slice key, const Head* head, int kind) noexcept nogil:
    if head.pack.kind == kind:
        return walk_use_run(walk, head.pack.bytes, PACK_HEADER)
    return walk_use_map(walk, lsm) or element_key(&walk.prefix, key, kind, empty_slice()) or _start_at_prefix(walk)


cdef int aim_at_order(Walk* walk, Lsm lsm, Slice key, const Head* head) noexcept nogil:
    cdef Element element
    cdef RunRecord member
    if not TRAITS[head.pack.kind].scored:
        return walk_use_map(walk, lsm) or collection_key(&walk.prefix, SPACE_ORDER, key) or _start_at_prefix(walk)
    cdef int status = walk_use_run(walk, empty_slice(), 0) or buffer_reserve(&walk.run, head.pack.bytes.size)
    member.end = PACK_HEADER
    element_init(&element)
    while status >= 0 and (status := run_read(head.pack.bytes, member.end, &member)) > 0:
        status = _decoded(pack_decode(head.pack.bytes.data, member.value, &element))
        if status == Status.OK and element_live(&element):
            status = _add_to_order(&walk.run, element_score(&element), member.name, &walk.edge)
    element_free(&element)
    walk.edge.size = 0
    return status


cdef int _add_to_order(Buffer* run, double score, Slice member, Buffer* place) noexcept nogil:
    cdef uint8_t order[SCORE_SIZE]
    cdef RunRecord gap
    cdef size_t before = 0
    store_u64_big(order, sortable(score))
    place.size = 0
    if put_bytes(place, order, SCORE_SIZE) or put_bytes(place, member.data, member.size):
        return Status.ERR_MEMORY
    run_find(buffer_slice(run), &before, buffer_slice(place), &gap)
    return Status.ERR_MEMORY if run_replace(run, &gap, buffer_slice(place), 0) == NULL else Status.OK


cdef int walk_element(const Walk* walk, Lsm lsm, Element* element) noexcept nogil:
    if walk.in_run:
        return _decoded(pack_decode(walk.run.data, walk.record.value, element))
    return _decoded(element_decode(element, lsm.value(walk.it)))


cdef int find_element(
    Lsm lsm, Slice key, Head* head, int kind, Slice name, Buffer* entry, Pin* pin, Element* element
) noexcept nogil:
    cdef RunRecord record
    cdef int found
    element_clear(element)
    if head != NULL and head.pack.kind == kind:
        found = pack_find(&head.pack, name, &record)
        return found if found <= 0 else _decoded(pack_decode(head.pack.bytes.data, record.value, element)) or 1
    pin_release(pin)
    found = element_key(entry, key, kind, name) or lsm.get(buffer_slice(entry), pin, &record.value)
    return found if found <= 0 else _decoded(element_decode(element, record.value)) or 1
