"""Increments of fields whose lifetime has ended; see field_conflicts.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, ELEMENT_TOTAL, PART_ELEMENT, PART_ELEMENT_STATE, PART_SEEN, Change, Part, floor_at, part_next,
)
from everwrite.crdt.clock cimport Dot, Vector, dot_compare
from everwrite.crdt.state cimport (
    KIND_FIELD_TTL, KIND_MAP, ContextWalk, Element, Row, context_next, context_walk, element_decode, element_free,
    element_init, head_count, head_find, row_live, rows_find,
)
from everwrite.crdt.ttl.field_ends cimport field_end_origin, is_field_end
from everwrite.crdt.ttl.field_expiry cimport field_deadline, fields_due
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts
from everwrite.replica.ttl.expiry_repairs cimport (
    Leftovers, Repair, checked, copied, has_unstable_updates, is_late, is_own, last_own_update, load_their_head,
    own_increment_removals,
)
from everwrite.util.coding cimport Reader, Slice, reader_of
from everwrite.util.status cimport Status

from everwrite.storage.scratch_map import ScratchMap


@cython.auto_pickle(True)
cdef class NotedFields(Repair):
    """Repairs nothing: it is only kept until the backlog has arrived."""

    cdef int run(self, Keyspace keys) except -1:
        return 0

    cdef size_t content_bytes(self) except? 0:
        return self.lifetimes.memory_bytes


cdef int follow_fields(ExpiryConflicts conflicts, Keyspace keys, const Change* change) noexcept nogil:
    cdef bint is_delta = not change.flags & CHANGE_FULL_STATE
    if _may_end_fields(keys, change) or (is_delta and conflicts.has_noted_fields and _only_ends_fields(change)):
        return _queue_field_leftovers(conflicts, change)
    if is_delta and head_count(&keys.head, KIND_MAP) and is_late(keys, change) and has_unstable_updates(keys):
        return _note_counted_fields(conflicts, keys, change)
    return Status.OK


cdef int _note_counted_fields(ExpiryConflicts conflicts, Keyspace keys, const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef int status = Status.OK
    cdef Part part
    cdef size_t i
    while status >= 0 and part_next(&r, &part) == 1:
        if part.tag != PART_ELEMENT or part.kind not in (KIND_MAP, KIND_FIELD_TTL) or part.flags & ELEMENT_TOTAL:
            continue
        status = keys.load_element(KIND_MAP, part.name)
        for i in range(keys.element.row_count if status > 0 else 0):
            if is_own(keys, keys.element.rows[i].origin) and row_live(&keys.element.rows[i]):
                status = _note_field(conflicts, change, part.name)
                break
    return min(status, 0)


cdef NotedFields find_noted_fields(ExpiryConflicts conflicts):
    for repair in conflicts.waiting.get(copied(conflicts.keys.loaded_key())) if conflicts.has_noted_fields else ():
        if type(repair) is NotedFields and (<NotedFields>repair).updated == last_own_update(conflicts.keys):
            return repair
    return None


cdef int _note_field(ExpiryConflicts conflicts, const Change* change, Slice name) noexcept with gil:
    cdef Keyspace keys = conflicts.keys
    cdef NotedFields noted
    cdef uint64_t since
    try:
        if (noted := find_noted_fields(conflicts)) is None:
            noted = NotedFields()
            noted.key, noted.updated = copied(keys.loaded_key()), last_own_update(keys)
            noted.lifetimes, noted.writers[change.dot.origin] = ScratchMap(keys.lsm), keys.clock.now_ms()
        if noted.lifetimes.get(copied(name)) is None:
            since = 0 if _has_expired_here(keys, name, keys.clock.now_ms()) else _newest_write(keys, name).timestamp
            noted.lifetimes.put(copied(name), b"%d" % since)
        conflicts.queue(noted)
        conflicts.has_noted_fields = True
        return Status.OK
    except BaseException as error:
        # Native callers take no exception.
        return conflicts.fail(error)


cdef inline int64_t _time_of_merge(Keyspace keys, const Change* change) noexcept nogil:
    return max(keys.clock.now_ms(), <int64_t>(change.dot.timestamp >> 16))


cdef bint _only_ends_fields(const Change* change) noexcept nogil:
    """Whether a delta consists of removals of elements, a field TTL among them."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef bint ttl = False
    while part_next(&r, &part) == 1:
        if part.tag == PART_SEEN:
            continue
        if part.tag != PART_ELEMENT or part.flags:
            return False
        ttl |= part.kind == KIND_FIELD_TTL
    return ttl


cdef bint has_field_ends(const Change* state) noexcept nogil:
    cdef Reader r = reader_of(state.parts)
    cdef bint found = False
    cdef Element element
    cdef Part part
    cdef size_t i
    element_init(&element)
    while not found and part_next(&r, &part) == 1:
        if part.tag == PART_ELEMENT_STATE and part.kind == KIND_MAP and element_decode(&element, part.value) >= 0:
            for i in range(element.row_count):
                found |= is_field_end(element.rows[i].origin)
    element_free(&element)
    return found


cdef bint _may_end_fields(Keyspace keys, const Change* change) noexcept nogil:
    if not change.flags & CHANGE_FULL_STATE:
        return keys.head.field_deadline and fields_due(&keys.head, _time_of_merge(keys, change)) and (
            _only_ends_fields(change)
        )
    if not (head_count(&keys.head, KIND_MAP) and has_unstable_updates(keys) and load_their_head(keys, change)):
        return False
    # A head lists this kind at least until the last removal of a TTL is stable.
    return head_find(&keys.theirs, KIND_FIELD_TTL) != NULL and has_field_ends(change)


cdef int _queue_field_leftovers(ExpiryConflicts conflicts, const Change* change) noexcept with gil:
    cdef Keyspace keys = conflicts.keys
    cdef Leftovers repair = Leftovers()
    try:
        if change.flags & CHANGE_FULL_STATE:
            names = _ended_by_state(keys, change)
        else:
            names = _ended_by_delta(keys, change, find_noted_fields(conflicts))
        repair.key = copied(keys.loaded_key())
        return conflicts.queue(repair) if repair.plan(keys, own_increment_removals(keys, names)) else Status.OK
    except BaseException as error:
        # Native callers take no exception.
        return conflicts.fail(error)


cdef bint _has_expired_here(Keyspace keys, Slice name, int64_t now_ms) except -1:
    checked(keys, keys.load_element(KIND_MAP, name))
    return 0 < field_deadline(keys.lsm, keys.loaded_key(), name, &keys.element) <= now_ms


cdef list _ended_by_delta(Keyspace keys, const Change* change, NotedFields noted):
    """The fields that a delta removes, and that have expired here, too."""
    cdef Reader r = reader_of(change.parts)
    cdef uint64_t ttl
    cdef Part part
    names = []
    while part_next(&r, &part) == 1:
        if part.tag != PART_ELEMENT or part.kind != KIND_MAP:
            continue
        name, ttl = copied(part.name), _marked_ttl(&part)
        since = noted.lifetimes.get(name) if noted is not None and ttl else None
        if _has_expired_here(keys, part.name, _time_of_merge(keys, change)) if since is None else ttl >= int(since):
            names.append(name)
    return names


cdef uint64_t _marked_ttl(const Part* part) noexcept:
    """The timestamp of the TTL whose end the part marks; 0 if it has no mark."""
    cdef Row floor
    cdef size_t i
    for i in range(part.floor_count):
        floor_at(part.floors, i, &floor)
        if is_field_end(floor.origin) and floor.floor:
            return <uint64_t>floor.floor_total
    return 0


cdef list _ended_by_state(Keyspace keys, const Change* change):
    """The same for a state, which may also include the TTLs that have passed."""
    cdef const Element* theirs = &keys.their_element
    cdef Reader r = reader_of(change.parts)
    cdef uint64_t settled = _newest_stable(keys.background())
    cdef const Row* mark
    cdef Part part
    cdef size_t i
    names = []
    while part_next(&r, &part) == 1:
        if part.tag != PART_ELEMENT_STATE or part.kind != KIND_MAP:
            continue
        checked(keys, element_decode(&keys.their_element, part.value))
        for i in range(theirs.row_count):
            mark = &theirs.rows[i]
            # This store may have collected an older mark.
            if is_field_end(mark.origin) and mark.floor > settled and _ends_field(keys, change, part.name, mark):
                names.append(copied(part.name))
                break
    return names


cdef uint64_t _newest_stable(const Vector* horizon) noexcept nogil:
    """Every member has reported after each stable update, so this store has all updates up to this timestamp."""
    cdef uint64_t newest = 0
    cdef size_t i
    for i in range(horizon.size):
        newest = max(newest, horizon.dots[i].timestamp)
    return newest


cdef bint _ends_field(Keyspace keys, const Change* change, Slice name, const Row* mark) except -1:
    """Whether the end of a mark is new here, and the field would have expired by the time that it arrived by log."""
    checked(keys, keys.load_element(KIND_MAP, name))
    cdef const Row* held = rows_find(keys.element.rows, keys.element.row_count, mark.origin)
    if held != NULL and held.floor >= mark.floor:
        return False
    return _has_expired_here(keys, name, _time_of_merge(keys, change)) or _would_apply(
        keys, name, Dot(mark.origin, <uint64_t>mark.floor_total)
    )


cdef bint _would_apply(Keyspace keys, Slice name, Dot ttl) except -1:
    """Whether a TTL is new here, and newer than the field's writes and TTLs. `ttl` has the origin of a mark."""
    cdef ContextWalk walk = context_walk(&keys.head, keys.background())
    cdef Dot seen
    while context_next(&walk, &seen):
        if field_end_origin(seen.origin) == ttl.origin and seen.timestamp >= ttl.timestamp:
            return False
    return dot_compare(_newest_write(keys, name), ttl) <= 0


cdef Dot _newest_write(Keyspace keys, Slice name) except *:
    """Of the field's value or TTL."""
    cdef Dot newest = Dot(0, 0)
    cdef int kind
    for kind in (KIND_MAP, KIND_FIELD_TTL):
        checked(keys, keys.load_element(kind, name))
        if keys.element.size and dot_compare(keys.element.dots[keys.element.size - 1].dot, newest) > 0:
            newest = keys.element.dots[keys.element.size - 1].dot
    return newest
