"""Packing and spilling; see packing.pxd."""

from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy

from everwrite.crdt.change cimport ELEMENT_WRITE, PART_ELEMENT, Part, part_next
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.digest cimport element_item, no_sum, sum_add
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.join cimport Seen
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.packs cimport PACK_BYTES_MAX, pack_append, pack_encode, pack_find, pack_may_have_rows
from everwrite.crdt.scores cimport element_score
from everwrite.crdt.state cimport (
    KIND_NONE, PACK_HEADER, Collection, Element, ElementDot, Pack, element_encode, element_free, element_init,
    element_key, element_live, head_collection, head_context, head_count, head_find, head_is_all_packed,
    stored_timestamp,
)
from everwrite.keys.delete_wins cimport YIELDING_MANIFEST_VERSION
from everwrite.keys.freeing cimport clear_covers_context
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.order_index cimport make_order_key
from everwrite.keys.sizes cimport element_bytes
from everwrite.storage.sorted_run cimport RunRecord, run_remove, run_replace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport Reader, Slice, buffer_slice, empty_slice, put_bytes, slice_compare
from everwrite.util.status cimport Status

cdef enum:
    RECORD_LENGTHS_MAX = 4      # bytes of the two lengths in a record


cdef int own_pack(Keyspace keys) noexcept nogil:
    cdef Slice stored = keys.head.pack.bytes
    if stored.size == 0 or stored.data != keys.pack.data:
        keys.pack.size = 0
        if put_bytes(&keys.pack, stored.data, stored.size):
            return Status.ERR_MEMORY
        keys.head.pack.bytes = buffer_slice(&keys.pack)
    return Status.OK


cdef inline void _start_pack(Keyspace keys, int kind) noexcept nogil:
    keys.head.pack = Pack(kind, 0, empty_slice())
    keys.pack.size = 0


cdef void choose_packing(Keyspace keys, int kind, size_t size) noexcept nogil:
    if keys.head.pack.bytes.size or not keys.pack_bytes or size > 2 * PACK_BYTES_MAX:
        return
    cdef const Collection* held = head_find(&keys.head, kind)
    # The count leaves out elements that are only the floors of their counters.
    if (held == NULL or not (held.count or held.levels or TRAITS[kind].counters)) and TRAITS[kind].packed_max:
        _start_pack(keys, kind)


cdef int fill_pack(Keyspace keys, Dot dot, bint yields, Reader* parts) noexcept nogil:
    cdef int kind = keys.head.pack.kind, count = 0
    cdef Reader ahead = parts[0]
    cdef Part part
    cdef Slice last = empty_slice()
    cdef ElementDot write = ElementDot(dot, empty_slice(), yields)
    cdef Element element = Element(&write, 1, 1, NULL, 0, 0)
    if not TRAITS[kind].named or keys.sizes.wanted:
        return 0
    if head_context(&keys.head, dot.origin) >= dot.timestamp or not (
        keys.head.collection_count == 0 or head_is_all_packed(&keys.head)
    ):
        return 0
    while count < TRAITS[kind].packed_max and part_next(&ahead, &part) == 1:
        if part.tag != PART_ELEMENT or part.kind != kind or part.flags != ELEMENT_WRITE:
            break
        if part.dot_count or part.floor_count or (count and slice_compare(last, part.name) >= 0):
            break
        if (keys.pack.size or PACK_HEADER) + RECORD_LENGTHS_MAX + part.name.size + part.value.size >= keys.pack_bytes:
            break
        if pack_append(&keys.pack, Dot(dot.origin, stored_timestamp(&write)), part.name, part.value):
            return Status.ERR_MEMORY
        write.value, last = part.value, part.name
        sum_add(&keys.head.sum, element_item(&element, kind, part.name))
        parts[0] = ahead
        count += 1
    if count == 0:
        return 0
    cdef Collection* held = head_collection(&keys.head, kind)
    if held == NULL:
        return Status.ERR_MEMORY
    held.count += count
    if dot_compare(dot, held.newest) > 0:
        held.newest = dot
    keys.head.pack.bytes = buffer_slice(&keys.pack)
    return count


cdef int store_element(Keyspace keys, int kind, bint grows) noexcept nogil:
    """Afterwards only the sizes of the element's values are valid: their bytes may have moved with the pack."""
    cdef bint empty = keys.element.size == 0 and keys.element.row_count == 0
    cdef int status = Status.OK
    if keys.element.size and keys.element.dots[0].yields:
        keys.lsm.format_version = max(keys.lsm.format_version, <int>YIELDING_MANIFEST_VERSION)
    if kind == keys.head.pack.kind:
        if empty:
            return _remove_packed(keys)
        if not (grows and head_count(&keys.head, kind) >= <uint64_t>TRAITS[kind].packed_max):
            status = _put_packed(keys)
        status = status or spill_pack(keys, False) or element_key(&keys.element_key, keys.loaded_key(), kind, keys.name)
        if status:
            return min(status, 0)
    if empty:
        return keys.lsm.remove(buffer_slice(&keys.element_key))
    return _put_spilled(keys, &keys.element)


cdef int _put_spilled(Keyspace keys, const Element* element) noexcept nogil:
    keys.encoded.size = 0
    return element_encode(element, &keys.encoded) or keys.lsm.put(
        buffer_slice(&keys.element_key), buffer_slice(&keys.encoded)
    )


cdef int _put_packed(Keyspace keys) noexcept nogil:
    """1, 0 if the loaded element does not fit, or an error."""
    cdef RunRecord old
    if <size_t>element_bytes(&keys.element, keys.name) > keys.pack_bytes:
        return 0
    cdef int status = pack_find(&keys.head.pack, keys.name, &old)
    if status > 0 and old.end - old.start == keys.pack.size - PACK_HEADER:
        # The only element gets a header of its own. Its old record is replaced even if the pack spills.
        keys.pack.size, old.end = 0, old.start
    keys.encoded.size = 0
    if status < 0 or (status := pack_encode(&keys.pack, &keys.element, &keys.encoded)) < 0:
        return status
    cdef size_t others = keys.pack.size - (old.end - old.start)
    if others + RECORD_LENGTHS_MAX + keys.name.size + keys.encoded.size > keys.pack_bytes:
        return 0
    cdef uint8_t* value = run_replace(&keys.pack, &old, keys.name, keys.encoded.size)
    if value == NULL:
        return Status.ERR_MEMORY
    memcpy(value, keys.encoded.data, keys.encoded.size)
    keys.head.pack.bytes = buffer_slice(&keys.pack)
    return 1


cdef int _remove_packed(Keyspace keys) noexcept nogil:
    cdef RunRecord old
    cdef int found = pack_find(&keys.head.pack, keys.name, &old)
    if found > 0:
        run_remove(&keys.pack, &old)
        keys.head.pack.bytes.size = keys.pack.size
        if keys.pack.size == PACK_HEADER:
            _start_pack(keys, keys.head.pack.kind)
    return min(found, 0)


cdef int spill_pack(Keyspace keys, bint salvaging) noexcept nogil:
    cdef int kind = keys.head.pack.kind
    cdef Element element
    cdef Walk walk
    cdef Slice name
    cdef int status = keys.walk_elements(kind, &walk)
    _start_pack(keys, KIND_NONE)
    element_init(&element)
    while status >= 0 and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        if salvaging and (status := keys.load_element(kind, name)) != 0:
            continue
        status = walk_element(&walk, keys.lsm, &element)
        status = status or element_key(&keys.element_key, keys.loaded_key(), kind, name) or _put_spilled(keys, &element)
        if status == Status.OK and TRAITS[kind].scored and element_live(&element):
            status = make_order_key(keys, element_score(&element), name)
            status = status or keys.lsm.put(buffer_slice(&keys.order.order_key), empty_slice())
    element_free(&element)
    walk_free(&walk, keys.lsm)
    return status


cdef bint clear_pack(Keyspace keys, int mask, const Seen* seen) noexcept nogil:
    cdef int kind = keys.head.pack.kind
    if not (mask >> kind & 1 and head_is_all_packed(&keys.head)) or pack_may_have_rows(keys.head.pack.bytes):
        return False
    if not clear_covers_context(keys, kind, seen):
        return False
    _start_pack(keys, kind)
    keys.head.collections[0].count, keys.head.sum = 0, no_sum()
    keys.sizes.growth, keys.sizes.cleared = 0, True
    return True
