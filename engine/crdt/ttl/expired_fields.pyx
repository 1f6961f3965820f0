"""Reads of maps with expired fields; see expired_fields.pxd."""

from libc.stdint cimport INT64_MAX, int64_t, uint64_t

from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    KIND_FIELD_TTL, KIND_MAP, SPACE_USER, Collection, Element, Head, Sum, head_count, head_decode, head_find,
    head_free, head_init, head_is_cleared, head_kind, put_entry_key,
)
from everwrite.crdt.ttl.field_expiry cimport (
    field_visible_until, fields_due, next_indexed, visible_until, walk_field_index,
)
from everwrite.crdt.ttl.field_tallies cimport TALLY_PREFIX_BYTES, FieldTally
from everwrite.crdt.visibility cimport Visibility
from everwrite.storage.dead_runs cimport LOOKUP_RUN_MIN, DeadRun, dead_run_end, dead_run_extend, dead_run_init
from everwrite.storage.lsm cimport Lsm, Pin, pin_init, pin_release
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, put_bytes, slice_of,
)
from everwrite.util.status cimport Status, fault_corrupt


cdef inline FieldTally* _find_tally(Lsm lsm, Slice key, Sum sum, int64_t now_ms) noexcept nogil:
    return (<Visibility>lsm.dead_ranges.filter).tallies.find(key, sum, now_ms)


cdef inline FieldTally* _add_tally(Lsm lsm, Slice key, Sum sum, int64_t now_ms) noexcept nogil:
    return (<Visibility>lsm.dead_ranges.filter).tallies.add(key, sum, now_ms)


# ---- counting ----


cdef int64_t count_expired_fields(Lsm lsm, Slice key, Head* head, int64_t now_ms) noexcept nogil:
    if not fields_due(head, now_ms):
        return 0
    cdef FieldTally* tally = _find_tally(lsm, key, head.sum, now_ms)
    cdef int64_t expired = 0, visited = 0, from_ms = head.field_deadline
    cdef Walk walk
    cdef Slice name
    if tally != NULL:
        expired, from_ms = tally.expired, max(from_ms, tally.next_ms)
    if from_ms > now_ms:
        return expired
    cdef int64_t time = walk_field_index(lsm, key, from_ms, &walk)
    while time >= 0:
        time = next_indexed(lsm, &walk, &name)
        if not 0 < time <= now_ms:
            break
        time = field_visible_until(lsm, key, head, name)
        expired += 0 < time <= now_ms
        visited += 1
    walk_free(&walk, lsm)
    lsm.dead_visited += visited
    if time < 0:
        return time
    if tally == NULL and visited >= LOOKUP_RUN_MIN:
        tally = _add_tally(lsm, key, head.sum, now_ms)
    if tally != NULL:
        tally.expired, tally.counted_ms, tally.next_ms = expired, now_ms, time if time else INT64_MAX
    return expired


cdef int _finds_later_field(Lsm lsm, Slice key, Head* head, int64_t now_ms) noexcept nogil:
    """Whether one of the next few TTLs belongs to a live field. Deleted fields may have left any number of them."""
    cdef Walk walk
    cdef Slice name
    cdef int looks = 0
    cdef int64_t found = walk_field_index(lsm, key, now_ms + 1, &walk)
    while found == 0 and looks < LOOKUP_RUN_MIN and (found := next_indexed(lsm, &walk, &name)) > 0:
        found = field_visible_until(lsm, key, head, name)
        lsm.dead_visited += found == 0
        looks += 1
    walk_free(&walk, lsm)
    return <int>min(found, 1)


cdef int visible_kind(Lsm lsm, Slice key, Head* head, int64_t now_ms) noexcept nogil:
    cdef int kind = head_kind(head)
    cdef Collection* fields = <Collection*>head_find(head, KIND_MAP)
    cdef uint64_t count
    if not TRAITS[kind].expiring or not fields_due(head, now_ms) or head_count(head, KIND_FIELD_TTL) < fields.count:
        return kind
    cdef FieldTally* tally = _find_tally(lsm, key, head.sum, now_ms)
    cdef int64_t found = 0 if tally != NULL and tally.next_ms > now_ms else _finds_later_field(lsm, key, head, now_ms)
    if found != 0:
        return <int>found if found < 0 else kind
    found = count_expired_fields(lsm, key, head, now_ms)
    if found < <int64_t>fields.count:
        return <int>found if found < 0 else kind
    # Another type may have been written concurrently.
    count, fields.count = fields.count, 0
    kind = head_kind(head)
    fields.count = count
    return kind


# ---- skipping ----


cdef int _read_checksum(Lsm lsm, Slice key, Sum* sum) noexcept nogil:
    """Of a key that need not be loaded. OK or an error."""
    cdef Buffer entry
    cdef Pin pin
    cdef Head head
    cdef Slice stored
    buffer_init(&entry)
    pin_init(&pin)
    head_init(&head)
    cdef int status = put_entry_key(&entry, SPACE_USER, key) or lsm.get(buffer_slice(&entry), &pin, &stored)
    if status > 0 and head_decode(&head, stored) < 0:
        status = fault_corrupt(b"key state", 0, b"the head of a key can't be decoded")
    sum[0] = head.sum
    head_free(&head)
    pin_release(&pin)
    buffer_free(&entry)
    return min(status, 0)


cdef int64_t _next_stored_field(Lsm lsm, Slice key, Walk* walk, Slice* name, Element* field) noexcept nogil:
    """As `next_visible_field`, but also stops at expired fields."""
    cdef int64_t status = 0
    while status == 0 and (status := walk_next(walk, lsm, name)) > 0:
        status = walk_element(walk, lsm, field) or visible_until(lsm, key, name[0], field)
    return status


cdef int64_t next_visible_field(
    Lsm lsm, Slice key, Walk* walk, int64_t now_ms, Slice* name, Element* field
) noexcept nogil:
    cdef int64_t visited = 0, time = _next_stored_field(lsm, key, walk, name, field)
    cdef int status
    cdef DeadRun run
    cdef Sum sum
    if not 0 < time <= now_ms:
        return time
    if (status := _read_checksum(lsm, key, &sum)) != Status.OK:
        return status
    cdef FieldTally* tally = _find_tally(lsm, key, sum, now_ms)
    dead_run_init(&run, empty_slice(), 0)
    while 0 < time <= now_ms:
        visited += 1
        if tally == NULL and visited == LOOKUP_RUN_MIN:
            tally = _add_tally(lsm, key, sum, now_ms)
        if tally != NULL:
            run.prefix = slice_of(tally.prefix, TALLY_PREFIX_BYTES)
            status = dead_run_extend(&run, (<Visibility>lsm.dead_ranges.filter).tallies.ranges, walk, name[0])
        time = status or _next_stored_field(lsm, key, walk, name, field)
    dead_run_end(&run, (<Visibility>lsm.dead_ranges.filter).tallies.ranges, <int>min(time, 1), name)
    lsm.dead_visited += visited
    return time


# ---- following merges ----


cdef FieldUpdate before_field_update(Lsm lsm, Slice key, Head* head, Slice name, int64_t now_ms) noexcept nogil:
    cdef FieldTally* tally = _find_tally(lsm, key, head.sum, now_ms)
    if tally == NULL or head_is_cleared(head, KIND_MAP):
        return FieldUpdate(NULL, 0)
    return FieldUpdate(tally, field_visible_until(lsm, key, head, name))


cdef void after_field_update(Lsm lsm, Slice key, Head* head, Slice name, FieldUpdate update) noexcept nogil:
    cdef FieldTally* tally = update.tally
    cdef int64_t before = update.visible_until, after = field_visible_until(lsm, key, head, name)
    # After an error, the tally stays with the old state.
    if before < 0 or after < 0 or (before <= tally.used_ms < after and _reveal_field(lsm, tally, name) < 0):
        return
    tally.sum = head.sum
    tally.expired += <int>(0 < after <= tally.counted_ms) - <int>(0 < before <= tally.counted_ms)
    if after > tally.counted_ms:
        tally.next_ms = min(tally.next_ms, after)


cdef int _reveal_field(Lsm lsm, const FieldTally* tally, Slice name) noexcept nogil:
    """Split the range that covers a field. OK or ERR_MEMORY."""
    cdef Buffer entry
    buffer_init(&entry)
    cdef int status = put_bytes(&entry, tally.prefix, TALLY_PREFIX_BYTES) or put_bytes(&entry, name.data, name.size)
    if status == Status.OK:
        (<Visibility>lsm.dead_ranges.filter).tallies.ranges.written(buffer_slice(&entry), empty_slice(), False)
    buffer_free(&entry)
    return status
