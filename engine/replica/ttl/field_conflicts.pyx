"""Increments of fields whose lifetime has ended; see field_conflicts.pxd."""

from libc.stdint cimport int64_t

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, PART_ELEMENT, PART_ELEMENT_STATE, PART_LIFETIMES, Change, Part, part_next,
)
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.ttl.field_expiry cimport field_deadline, fields_due
from everwrite.crdt.ttl.lifetimes cimport (
    FIELD_ENDS_PER_ORIGIN, FIELD_EXPIRY, LifetimeEnd, field_fingerprint, next_lifetime_end,
)
from everwrite.crdt.state cimport (
    KIND_FIELD_TTL, KIND_MAP, Element, Head, Row, element_decode, head_context, head_count, row_live, rows_find,
)
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts
from everwrite.replica.ttl.expiry_repairs cimport (
    Leftovers, checked, copied, has_write, load_their_head, own_increment_removals,
)
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Reader, Slice, buffer_slice, load_u64, reader_of
from everwrite.util.status cimport Status

from collections import Counter

from everwrite.replica.ttl.expiry_repairs import entries_of


cdef inline int64_t _time_of_merge(Keyspace keys, const Change* change) noexcept nogil:
    return max(keys.clock.now_ms(), <int64_t>(change.dot.timestamp >> 16))


cdef inline bint _is_new_field_end(Keyspace keys, const LifetimeEnd* end) noexcept nogil:
    return end.cause == FIELD_EXPIRY and keys.key_context(end.dot.origin) < end.dot.timestamp


cdef bint _only_ends_fields(const Change* change) noexcept nogil:
    """Whether a delta consists of removals of elements, a field TTL among them."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef bint ttl = False
    while part_next(&r, &part) == 1:
        if part.tag != PART_LIFETIMES and (part.tag != PART_ELEMENT or part.flags):
            return False
        ttl |= part.tag == PART_ELEMENT and part.kind == KIND_FIELD_TTL
    return ttl


cdef bint may_end_fields(Keyspace keys, const Change* change) noexcept nogil:
    cdef LifetimeEnd end
    if not change.flags & CHANGE_FULL_STATE:
        return keys.head.field_deadline and fields_due(&keys.head, _time_of_merge(keys, change)) and (
            _only_ends_fields(change)
        )
    if not (head_count(&keys.head, KIND_MAP) and load_their_head(keys, change) and keys.theirs.has_lifetimes):
        return False
    cdef Reader ends = reader_of(buffer_slice(&keys.theirs.lifetimes.ends))
    while next_lifetime_end(&ends, &end):
        if _is_new_field_end(keys, &end):
            return True
    return False


cdef int queue_field_leftovers(ExpiryConflicts conflicts, const Change* change) noexcept with gil:
    cdef Keyspace keys = conflicts.keys
    cdef Leftovers repair = Leftovers()
    try:
        names = _ended_by_state(keys, change) if change.flags & CHANGE_FULL_STATE else _ended_by_delta(keys, change)
        repair.key = copied(keys.loaded_key())
        return conflicts.queue(repair) if repair.plan(keys, own_increment_removals(keys, names)) else Status.OK
    except BaseException as error:
        # Native callers take no exception.
        return conflicts.fail(error)


cdef bint _has_expired_here(Keyspace keys, Slice name, int64_t now_ms) except -1:
    checked(keys, keys.load_element(KIND_MAP, name))
    return 0 < field_deadline(keys.lsm, keys.loaded_key(), name, &keys.element) <= now_ms


cdef list _ended_by_delta(Keyspace keys, const Change* change):
    """The fields that a delta removes, and that have expired here, too."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    names = []
    while part_next(&r, &part) == 1:
        if part.tag == PART_ELEMENT and part.kind == KIND_MAP:
            if _has_expired_here(keys, part.name, _time_of_merge(keys, change)):
                names.append(copied(part.name))
    return names


cdef list _ended_by_state(Keyspace keys, const Change* change):
    """The same for the state in `keys.theirs`, which may also include the TTLs that have passed."""
    cdef Reader ends = reader_of(buffer_slice(&keys.theirs.lifetimes.ends))
    cdef LifetimeEnd end
    ttls, names, counts = {}, [], Counter()
    while next_lifetime_end(&ends, &end):
        if _is_new_field_end(keys, &end):
            ttls[load_u64(end.state.data)] = end.ttl.origin, end.ttl.timestamp
            counts[end.dot.origin] += 1
    for name, _ in entries_of(keys, KIND_MAP):
        if (ttl := ttls.get(field_fingerprint(bytes_slice(name)))) is None:
            continue
        if _would_apply(keys, bytes_slice(name), Dot(ttl[0], ttl[1])) or _has_expired_here(
            keys, bytes_slice(name), _time_of_merge(keys, change)
        ):
            names.append(name)
    if max(counts.values()) < FIELD_ENDS_PER_ORIGIN:
        return names
    return sorted({*names, *_reset_by_state(keys, change)})


cdef list _reset_by_state(Keyspace keys, const Change* change):
    """For a record that is full: the fields that have expired here, and that the state may have ended."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    names = []
    while part_next(&r, &part) == 1:
        if part.tag != PART_ELEMENT_STATE or part.kind != KIND_MAP:
            continue
        if _has_expired_here(keys, part.name, _time_of_merge(keys, change)):
            checked(keys, element_decode(&keys.their_element, part.value))
            if _is_written_in_time(keys, part.name, &keys.their_element):
                continue
            if _resets_element(&keys.element, &keys.their_element, &keys.theirs):
                names.append(copied(part.name))
    return names


cdef bint _is_written_in_time(Keyspace keys, Slice name, const Element* theirs) except -1:
    """Whether `theirs` has a write from before the expiry of the loaded field, which an end would have removed."""
    cdef int64_t deadline = field_deadline(keys.lsm, keys.loaded_key(), name, &keys.element)
    return theirs.size != 0 and <int64_t>(theirs.dots[0].dot.timestamp >> 16) < deadline


cdef bint _resets_element(const Element* mine, const Element* theirs, const Head* their_head) noexcept nogil:
    cdef const Row* row
    cdef Dot dot
    cdef size_t i
    for i in range(mine.size):
        dot = mine.dots[i].dot
        if head_context(their_head, dot.origin) >= dot.timestamp and not has_write(theirs, dot):
            return True
    for i in range(mine.row_count):
        row = rows_find(theirs.rows, theirs.row_count, mine.rows[i].origin)
        if row != NULL and row_live(&mine.rows[i]) and row.floor > mine.rows[i].floor:
            return True
    return False


cdef bint _would_apply(Keyspace keys, Slice name, Dot ttl) except -1:
    """Whether the TTL write `ttl` is new here, and newer than the field's writes and TTLs."""
    cdef int kind
    if keys.key_context(ttl.origin) >= ttl.timestamp:
        return False
    for kind in (KIND_MAP, KIND_FIELD_TTL):
        checked(keys, keys.load_element(kind, name))
        if keys.element.size and dot_compare(keys.element.dots[keys.element.size - 1].dot, ttl) > 0:
            return False
    return True
