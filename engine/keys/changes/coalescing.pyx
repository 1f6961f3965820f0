"""Coalescing changes; see coalescing.pxd."""

from libc.stdint cimport uint8_t
from libc.string cimport memcpy, memmove

from everwrite.crdt.change cimport (
    PART_ELEMENT, PART_GUARD, PART_LIFETIME, STAMP_YIELDS, Change, Part, change_parse, floor_at, part_next,
)
from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS, KindFormat, is_summary
from everwrite.crdt.state cimport Row, head_row
from everwrite.crdt.ttl.entries cimport MAY_COALESCE
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport merge_change
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_reserve, buffer_slice, get_slice, put_bytes, put_slice, reader_left, reader_of,
    slice_equal, slice_of, store_u64, store_varint,
)
from everwrite.util.status cimport Status

cdef enum:
    # These bound the work per update in a long script.
    COALESCED_BYTES_MAX = 512   # of a change's parts
    SEARCHED_BYTES_MAX = 4096   # at the end of the group
    FLOOR_RECORD_BYTES = 24


cdef int coalesce_delta(Keyspace keys, Change* change) noexcept nogil:
    cdef Change earlier
    # A replacement of an absent key is known by its timestamps, and so are the increments that a field's TTL covers.
    if change.previous <= keys.counts.timestamp or keys.absent or keys.head.field_deadline or keys.log.borrowed_count:
        return 0
    cdef int shape = _coalescing_shape(change, False)
    cdef size_t start = _find_previous(keys, change, &earlier) if shape else 0
    if not (start and _coalescing_shape(&earlier, True) == shape and _can_share_dot(&earlier, change)):
        return 0
    _take_dot(change, &earlier, shape > 0)
    # The join ignores writes that the context covers. It raises the context again.
    head_row(&keys.head, keys.own_origin).context -= 1
    cdef int status = merge_change(keys, change)
    if status < 0:
        return status
    keys.encoded.size = 0
    status = _put_coalesced(&keys.encoded, &earlier, change)
    status = status or _replace_change(&keys.log.group, start, earlier.body, buffer_slice(&keys.encoded))
    return keys.errors.fail(Status.ERR_MEMORY) if status else 1


cdef int _coalescing_shape(const Change* change, bint is_earlier) noexcept nogil:
    """The kind that all parts write, its negative if all remove, or 0. The changes may create or empty the key."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef int shape = 0, found
    if change.flags or (change.basis and not change.stamp & STAMP_YIELDS) or change.parts.size > COALESCED_BYTES_MAX:
        return 0
    while part_next(&r, &part) == 1:
        if part.tag == PART_GUARD or (part.tag == PART_LIFETIME and is_earlier):
            continue
        if part.tag == PART_LIFETIME and part.flags & MAY_COALESCE and (shape < 0 or reader_left(&r) == 0):
            continue
        if part.tag != PART_ELEMENT or not TRAITS[part.kind].coalesced:
            return 0
        # The summary comes first, and then only new items.
        if TRAITS[part.kind].summary and not (
            part.flags
            and ((<KindFormat>DATA_TYPES[part.kind]).is_item(part.name) if shape else is_summary(part.kind, part.name))
        ):
            return 0
        found = part.kind if part.flags else -part.kind
        if shape and found != shape:
            return 0
        shape = found
    return shape


cdef size_t _find_previous(Keyspace keys, const Change* change, Change* earlier) noexcept nogil:
    """The offset in the group of the key's previous change, or 0."""
    cdef const Buffer* group = &keys.log.group
    cdef Reader r = reader_of(buffer_slice(group))
    cdef size_t start
    r.at += min(keys.coalesces_from, group.size)
    while reader_left(&r) > SEARCHED_BYTES_MAX and not r.failed:
        get_slice(&r)
        keys.coalesces_from = r.at - group.data
    while reader_left(&r) and not r.failed:
        start = r.at - group.data
        if change_parse(get_slice(&r), earlier) == Status.OK and earlier.dot.timestamp == change.previous:
            return start
    return 0


cdef bint _can_share_dot(const Change* earlier, const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts), others
    cdef Part part, other
    if earlier.parts.size + change.parts.size > COALESCED_BYTES_MAX:
        return False
    if earlier.stamp != change.stamp or earlier.basis != change.basis:
        return False
    while part_next(&r, &part) == 1 and part.tag == PART_ELEMENT:
        if is_summary(part.kind, part.name):
            if part.dot_count != 1:
                return False    # it also replaces the records of other origins
            continue
        # A total that begins anew needs an unused timestamp below its own; see `delta_begin_total`.
        if part.floor_count and earlier.previous + 1 == earlier.dot.timestamp:
            return False
        others = reader_of(earlier.parts)
        while part_next(&others, &other) == 1:
            if other.tag == PART_ELEMENT and slice_equal(other.name, part.name):
                return False
    return True


cdef void _take_dot(Change* change, const Change* earlier, bint writes) noexcept nogil:
    """Move a change back to the earlier dot, with the floors of the totals that it begins."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef Row floor
    cdef const uint8_t* start
    cdef size_t i
    change.dot, change.previous = earlier.dot, earlier.previous
    while (start := r.at) != NULL and part_next(&r, &part) == 1:
        if part.tag == PART_LIFETIME and writes:
            change.parts.size = start - change.parts.data   # the earlier change has the run
        for i in range(part.floor_count):
            floor_at(part.floors, i, &floor)
            if floor.origin == change.dot.origin and floor.floor >= change.dot.timestamp:
                store_u64(<uint8_t*>part.floors + i * FLOOR_RECORD_BYTES + 8, change.dot.timestamp - 1)


cdef int _put_coalesced(Buffer* into, const Change* earlier, const Change* change) noexcept nogil:
    """The earlier change, followed by the later one's parts. A stream's summary gets the later value."""
    cdef Reader before = reader_of(earlier.parts), later = reader_of(change.parts)
    cdef Slice body = earlier.body
    cdef Part old, new
    part_next(&before, &old)
    if not is_summary(old.kind, old.name):
        return put_bytes(into, body.data, body.size) or put_bytes(into, later.at, reader_left(&later))
    part_next(&later, &new)
    # One byte of flags stands between a name and its value.
    cdef size_t start = old.name.data + old.name.size + 1 - body.data, end = old.value.data + old.value.size - body.data
    return (
        put_bytes(into, body.data, start) or put_slice(into, new.value)
        or put_bytes(into, body.data + end, body.size - end) or put_bytes(into, later.at, reader_left(&later))
    )


cdef int _replace_change(Buffer* group, size_t start, Slice old, Slice body) noexcept nogil:
    """Replace the change `old`, whose length stands at the offset `start`."""
    cdef uint8_t length[10]
    cdef Slice prefix = slice_of(length, store_varint(length, body.size))
    cdef size_t old_end = old.data + old.size - group.data, end = start + prefix.size + body.size
    if buffer_reserve(group, end - start) < 0:
        return Status.ERR_MEMORY
    memmove(group.data + end, group.data + old_end, group.size - old_end)
    memcpy(group.data + start, prefix.data, prefix.size)
    memcpy(group.data + start + prefix.size, body.data, body.size)
    group.size = end + group.size - old_end
    return Status.OK
