"""Which collections have no increments; see increment_hints.pxd."""

from libc.stdint cimport uint64_t
from libc.string cimport memset

from everwrite.crdt.change cimport CHANGE_FULL_STATE, ELEMENT_TOTAL, PART_ELEMENT, Change, Part, part_next
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.packs cimport pack_may_have_rows
from everwrite.crdt.state cimport (
    KIND_LAST, KIND_SET, Element, Sum, element_free, element_has_increments, element_init, head_count,
    head_is_all_packed,
)
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.freeing cimport DEFERRED_ELEMENTS_MIN
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport Reader, Slice, buffer_reserve, buffer_slice, reader_of
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status

cdef enum:
    HINT_SLOTS = 4096
    SCANNED_FOR_HINT_MAX = 1 << 16      # elements of a state: more would take too long for one step


cdef struct IncrementHint:
    Sum sum
    bint none


cdef inline IncrementHint* _hint_slot(Keyspace keys) noexcept nogil:
    return <IncrementHint*>keys.increment_hints.data + hash64(buffer_slice(&keys.key), keys.lsm.seed) % HINT_SLOTS


cdef inline bint _is_tagged(const IncrementHint* hint, Sum checksum) noexcept nogil:
    return hint.sum.low == checksum.low and hint.sum.high == checksum.high


cdef bint lacks_increments(Keyspace keys) noexcept nogil:
    if head_is_all_packed(&keys.head):
        return not pack_may_have_rows(keys.head.pack.bytes)
    cdef const IncrementHint* hint = _hint_slot(keys) if keys.increment_hints.size else NULL
    return hint != NULL and hint.none and _is_tagged(hint, keys.head.sum)


cdef bint _may_increment(const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    if change.flags & CHANGE_FULL_STATE:
        return True
    while part_next(&r, &part) == 1:
        if part.tag == PART_ELEMENT and part.flags & ELEMENT_TOTAL:
            return True
    return False


cdef int _find_increment(Keyspace keys, int kind) noexcept nogil:
    """1 if an element has a live increment or cannot be decoded, 0 if none has, or an error."""
    cdef Walk walk
    cdef Element element
    cdef Slice name
    if head_count(&keys.head, kind) == 0:
        return 0
    cdef int status = keys.walk_elements(kind, &walk)
    walk.now_ms = live_elements_view(kind)
    element_init(&element)
    while status >= 0:
        status = walk_next(&walk, keys.lsm, &name)
        if status <= 0 or walk_element(&walk, keys.lsm, &element) < 0 or element_has_increments(&element):
            break
    element_free(&element)
    walk_free(&walk, keys.lsm)
    return status


cdef int _find_any_increment(Keyspace keys) noexcept nogil:
    cdef int kind, found = 0
    for kind in range(KIND_SET, KIND_LAST + 1):
        if TRAITS[kind].counters and not found:
            found = _find_increment(keys, kind)
    return found


cdef int update_hint(Keyspace keys, const Change* change, Sum sum_before, uint64_t count_before) noexcept nogil:
    cdef uint64_t count = hinted_elements(keys)
    cdef IncrementHint* hint
    cdef int found
    # A hint outlasts a dip below the limit, so that a key that hovers around it is not read again and again.
    if count < DEFERRED_ELEMENTS_MIN // 2:
        return Status.OK
    if keys.increment_hints.size == 0:
        if buffer_reserve(&keys.increment_hints, HINT_SLOTS * sizeof(IncrementHint)) < 0:
            return Status.OK
        keys.increment_hints.size = HINT_SLOTS * sizeof(IncrementHint)
        memset(keys.increment_hints.data, 0, keys.increment_hints.size)
    hint = _hint_slot(keys)
    if count_before and _is_tagged(hint, sum_before):
        hint[0] = IncrementHint(keys.head.sum, hint.none and not _may_increment(change))
    elif count_before < DEFERRED_ELEMENTS_MIN <= count and (
        count <= SCANNED_FOR_HINT_MAX or not change.flags & CHANGE_FULL_STATE
    ):
        found = count_before or _may_increment(change)
        found = found and _find_any_increment(keys)
        if found < 0:
            return found
        hint[0] = IncrementHint(keys.head.sum, not found)
    return Status.OK
