"""Finding conflicts with changes that have no lifetime record; see unrecorded_conflicts.pxd."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, PART_DEADLINE_OVER, PART_EDIT, PART_EXPIRY, PART_REGISTER, PART_REPLACEMENT, PART_SEEN,
    REGISTER_TOMBSTONE, Change, Part, part_next,
)
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    IF_FIRST, IF_GREATER, IF_LESS, IF_SET, KIND_FLAG, KIND_MULTI, KIND_STRING, SPACE_USER, Collection, Element, Head,
    Row, TtlWrite, element_decode, head_context, head_deadline, head_find, head_kind, head_write_dot, row_live,
    rows_find,
)
from everwrite.crdt.ttl.lifetimes cimport explicit_ttl, is_repaired
from everwrite.crdt.ttl.ttl_writes cimport ttl_setter
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport merge_change
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts
from everwrite.replica.ttl.expiry_repairs cimport (
    Leftovers, LostTtl, checked, copied, has_own_ttl, is_own, load_their_head, outlives, shows_survivors,
)
from everwrite.replica.ttl.extensions cimport Extension, begin_extension
from everwrite.types.strings.siblings cimport is_set_anew
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Reader, reader_of
from everwrite.util.status cimport Status

from everwrite.replica.ttl.expiry_repairs import own_removals


cdef bint shows_unrecorded_end(Keyspace keys, const Change* state) noexcept nogil:
    cdef Dot ended
    if not (keys.head.has_expiry and load_their_head(keys, state)):
        return False
    # A SET raises floors, too.
    if keys.theirs.has_register and keys.key_context(keys.theirs.dot.origin) < keys.theirs.dot.timestamp:
        return False
    if 0 < head_deadline(&keys.head) <= keys.clock.now_ms():
        return _ends_expired(keys, state, &ended)
    return _state_missed_ttl(keys, state, &ended)


cdef int merge_unrecorded(ExpiryConflicts conflicts, const Change* change) noexcept nogil:
    cdef Dot ended
    cdef int status
    cdef int64_t deadline = head_deadline(&conflicts.keys.head)
    if not conflicts.keys.head.has_expiry:
        return merge_change(conflicts.keys, change)
    if deadline and deadline <= max(conflicts.keys.clock.now_ms(), <int64_t>(change.dot.timestamp >> 16)):
        if _ends_expired(conflicts.keys, change, &ended):
            status = merge_change(conflicts.keys, change)
            return status if status < 0 or not head_kind(&conflicts.keys.head) else _queue_leftovers(conflicts, ended)
    elif deadline and _refills_evicted(conflicts.keys, change):
        pass
    elif change.flags & CHANGE_FULL_STATE:
        if _state_missed_ttl(conflicts.keys, change, &ended):
            return _merge_extended(conflicts, change, ended)
    elif _ended_by(change, &ended):
        if conflicts.watching or _has_extended(conflicts.keys, ended):
            return _merge_extended(conflicts, change, ended)
    elif conflicts.watching and conflicts.forget_removed(change, False) < 0:
        return Status.ERR_FAILED
    return _merge_watching_deletes(conflicts, change)


cdef int _merge_watching_deletes(ExpiryConflicts conflicts, const Change* change) noexcept nogil:
    """Merge a change; if it is a delete, updates that survive it must keep their TTL."""
    cdef const Head* head = &conflicts.keys.head
    cdef Dot register = head_write_dot(head)
    cdef Dot ttl = head.expiry_dot
    cdef int64_t deadline = head_deadline(head)
    # A key may lack a TTL only because that has not arrived yet.
    cdef bint known = deadline != 0 or has_own_ttl(conflicts.keys)
    cdef int status = merge_change(conflicts.keys, change)
    if status >= 0 and change.dot.timestamp < ttl.timestamp <= conflicts.newest_restored and head_kind(head):
        if dot_compare(head.expiry_dot, ttl) == 0 and dot_compare(change.dot, register) > 0:
            return _follow_restored_ttl(conflicts, change) if ttl.origin == conflicts.keys.own_origin else status
    if (
        status < 0
        or not known
        or not head.tombstone
        or dot_compare(head.dot, register) <= 0
        or dot_compare(head.expiry_dot, head.dot) > 0
        or head_deadline(head) == deadline
        or not head_kind(head)
    ):
        return status
    # A replacement brings its own TTL. In a state it follows its delete at once.
    cdef bint replaced = dot_compare(head.dot, head.replacement.dot) == 0
    if deadline and deadline <= conflicts.keys.clock.now_ms():
        return _queue_leftovers(conflicts, ttl) if replaced or head_deadline(head) == 0 else status
    return status if replaced else _queue_lost_ttl(conflicts, deadline)


cdef int _merge_extended(ExpiryConflicts conflicts, const Change* change, Dot ended) noexcept with gil:
    """Merge a change that ends a lifetime, and keep what it removes if this store has extended that lifetime.

    `ended`: of a delta, the update that set the ended TTL; of a state, the floor that marks the end.
    """
    cdef Keyspace keys = conflicts.keys
    cdef Extension repair
    cdef bint state = change.flags & CHANGE_FULL_STATE
    cdef bint restores = True
    cdef int64_t deadline = head_deadline(&keys.head)
    cdef int status
    try:
        repair = conflicts.find_extension()
        if repair is None or repair.is_replaced(keys) or not (state or dot_compare(ended, repair.ttl) < 0):
            if not ((state or _has_extended(keys, ended)) and head_kind(&keys.head)):
                return merge_change(keys, change)
            repair = begin_extension(keys)
            if not has_own_ttl(keys):
                repair.ttl = _own_repaired_ttl(keys)
            # If the lifetime has ended here, too, only the TTL is at stake.
            restores = state or not _includes_end(&keys.head, ended)
        before = repair.copy_entries(keys) if restores and not TRAITS[repair.kind].rights else {}
        status = merge_change(keys, change)
        # The floor of an earlier lifetime can be new here, too, but no content is as old as that.
        if status < 0 or (state and repair.kind != KIND_STRING and not _began_by(keys, before, ended.timestamp)):
            return status
        checked(keys, keys.load(SPACE_USER, bytes_slice(repair.key)))
        if is_set_anew(keys, repair.kind):
            return status    # a SET, which replaces value and TTL
        repair.keep_removed(keys, before, None)
        if state and not repair.content:
            return status
        if deadline or not repair.writers:
            repair.deadline = deadline
        repair.expiry = keys.head.expiry_dot
        repair.register = keys.head.dot
        repair.is_watched |= restores
        if repair.content or head_deadline(&keys.head) != repair.deadline:
            repair.writers[change.dot.origin or keys.head.expiry_dot.origin] = keys.clock.now_ms()
        conflicts.keep_extension(repair)
        return status
    except BaseException as error:
        # Native callers take no exception.
        return conflicts.fail(error)


cdef int _queue_lost_ttl(ExpiryConflicts conflicts, int64_t deadline) noexcept with gil:
    cdef LostTtl repair
    try:
        repair = LostTtl()
        repair.key = copied(conflicts.keys.loaded_key())
        repair.deadline = repair.original = deadline
        repair.deleted = conflicts.keys.head.dot
        checked(conflicts.keys, conflicts.keys.load(SPACE_USER, bytes_slice(repair.key)))
        if any(own_removals(conflicts.keys, repair.deleted)):
            conflicts.queue_urgent(repair)
        return Status.OK
    except BaseException as error:
        # Native callers take no exception.
        return conflicts.fail(error)


cdef int _follow_restored_ttl(ExpiryConflicts conflicts, const Change* change) noexcept with gil:
    """If the loaded key's TTL is a repair that has overtaken a change, queue the TTL that this would have left."""
    cdef Keyspace keys = conflicts.keys
    cdef int64_t held = head_deadline(&keys.head)
    cdef bint clears = False
    cdef LostTtl last, repair
    try:
        last = conflicts.restored.get(keys.head.expiry_dot.timestamp)
        if last is None or dot_compare(change.dot, last.followed) < 0:
            return Status.OK
        repair = LostTtl()
        repair.key, repair.original, repair.deleted = last.key, last.original, keys.head.dot
        repair.deadline = _deadline_after(change, held, &clears)
        checked(keys, keys.load(SPACE_USER, bytes_slice(repair.key)))
        if clears and shows_survivors(keys, repair.deleted):
            repair.deadline = last.original
        if repair.deadline >= 0:
            repair.followed = last.followed = change.dot
            conflicts.queue_urgent(repair)
        return Status.OK
    except BaseException as error:
        # Native callers take no exception.
        return conflicts.fail(error)


cdef int _queue_leftovers(ExpiryConflicts conflicts, Dot ended) noexcept with gil:
    """Queue the removal of what is left of this store's updates in the loaded key, whose lifetime has ended."""
    cdef Leftovers repair
    try:
        repair = Leftovers()
        repair.key = copied(conflicts.keys.loaded_key())
        checked(conflicts.keys, conflicts.keys.load(SPACE_USER, bytes_slice(repair.key)))
        if repair.plan(conflicts.keys, own_removals(conflicts.keys, ended)):
            conflicts.queue(repair)
        return Status.OK
    except BaseException as error:
        # Native callers take no exception.
        return conflicts.fail(error)


# ---- detection ----


cdef Dot _own_repaired_ttl(Keyspace keys) noexcept nogil:
    """This store's write of the TTL that a repair has repeated; timestamp 0 if there is none."""
    cdef TtlWrite write = explicit_ttl(&keys.head)
    if is_repaired(&keys.head) and is_own(keys, write.dot.origin) and write.deadline == head_deadline(&keys.head):
        return write.dot
    return Dot(0, 0)


cdef bint _has_extended(Keyspace keys, Dot ended) noexcept nogil:
    if has_own_ttl(keys):
        return outlives(&keys.head, ended)
    return dot_compare(_own_repaired_ttl(keys), ended) > 0


cdef bint _ended_by(const Change* change, Dot* ended) noexcept nogil:
    """Whether a delta ends a lifetime; *ended is the update that had set its TTL."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    while part_next(&r, &part) == 1:
        if part.tag == PART_DEADLINE_OVER:
            ended[0] = part.over
            return True
    return False


cdef bint _refills_evicted(Keyspace keys, const Change* change) noexcept nogil:
    """Whether a change writes a key anew after its eviction, which a longer TTL would not have prevented."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef const Collection* mark
    if change.flags & CHANGE_FULL_STATE:
        mark = head_find(&keys.theirs, KIND_FLAG) if load_their_head(keys, change) else NULL   # see `_mark_eviction`
        return mark != NULL and not mark.count and mark.newest.timestamp > keys.key_context(mark.newest.origin)
    while part_next(&r, &part) == 1:
        if part.tag == PART_DEADLINE_OVER:
            return part_next(&r, &part) == 1 and part.tag == PART_SEEN and part.dot_count == 0
    return False


cdef int64_t _deadline_after(const Change* change, int64_t held, bint* clears) noexcept nogil:
    """The expiry time that a delta gives a key that has `held`; -1: it sets none. *clears: it is a DEL or SET."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef int64_t deadline = -1
    cdef bint holds
    while part_next(&r, &part) == 1:
        # A new lifetime only drops the TTL that its writer saw. The mark is that of an eviction or of a repair.
        if part.tag == PART_DEADLINE_OVER or (part.tag == PART_SEEN and part.dot_count == 0):
            return -1
        if part.tag == PART_EDIT or (part.tag == PART_REGISTER and part.flags in (0, REGISTER_TOMBSTONE)):
            deadline, clears[0] = 0, True
        elif part.tag == PART_REPLACEMENT:
            clears[0] = False
        elif part.tag == PART_EXPIRY:
            if held == 0:
                holds = part.flags in (IF_FIRST, IF_LESS)
            elif part.deadline > held:
                holds = part.flags in (IF_SET, IF_GREATER)
            else:
                holds = part.flags in (IF_SET, IF_LESS, IF_LESS | IF_SET)
            deadline = part.deadline if holds or not part.flags else deadline
    return deadline


cdef bint _includes_end(const Head* head, Dot ttl) noexcept nogil:
    """Whether a state includes the end of the lifetime whose TTL the update `ttl` set, or a later SET or DEL."""
    cdef const Row* row = rows_find(head.rows, head.size, ttl.origin)
    return (row != NULL and row.floor >= ttl.timestamp) or dot_compare(head_write_dot(head), ttl) > 0


cdef bint _ends_expired(Keyspace keys, const Change* change, Dot* ended) noexcept nogil:
    """Whether a change ends the lifetime of the loaded key, which has expired here, too."""
    cdef const Row* row
    if not change.flags & CHANGE_FULL_STATE:
        return _ended_by(change, ended)
    ended[0] = keys.head.expiry_dot
    if not load_their_head(keys, change):
        return False
    row = rows_find(keys.theirs.rows, keys.theirs.size, ended.origin)
    return row != NULL and row.floor >= ended.timestamp and _is_reset(&keys.head, row)


cdef bint _is_reset(const Head* mine, const Row* theirs) noexcept nogil:
    """Whether a row of another state has a new floor that is more than the start of its origin's first increment."""
    cdef const Row* row = rows_find(mine.rows, mine.size, theirs.origin)
    if theirs.floor <= (0 if row == NULL else row.floor):
        return False
    return not row_live(theirs) or (row != NULL and row_live(row))


cdef bint _state_missed_ttl(Keyspace keys, const Change* change, Dot* floor) noexcept nogil:
    """Whether a full state shows that a replica ended the key's lifetime without seeing this store's TTL.

    A state does not say why content is missing, but only SET, DEL, an eviction and the end of a lifetime raise a
    floor. *floor is the newest floor that is new here.
    """
    cdef const Head* theirs = &keys.theirs
    cdef Dot ttl = ttl_setter(&keys.head) if has_own_ttl(keys) else _own_repaired_ttl(keys)
    cdef size_t i
    if ttl.timestamp == 0 or not load_their_head(keys, change) or not theirs.has_expiry:
        return False
    if theirs.has_register and keys.key_context(theirs.dot.origin) < theirs.dot.timestamp:
        return False
    # Under the policy `siblings`, that is a SET.
    cdef const Collection* values = head_find(theirs, KIND_MULTI)
    if values != NULL and values.count and keys.key_context(values.newest.origin) < values.newest.timestamp:
        if keys.keeps_siblings(keys.loaded_key()):
            return False
    floor.origin = floor.timestamp = 0
    for i in range(theirs.size):
        if theirs.rows[i].floor > floor.timestamp and _is_reset(&keys.head, &theirs.rows[i]):
            floor.origin, floor.timestamp = theirs.rows[i].origin, theirs.rows[i].floor
    if floor.timestamp == 0:
        return False
    # The sender may have merged the update after the end.
    return min(floor.timestamp, head_context(theirs, ttl.origin)) < ttl.timestamp


cdef bint _began_by(Keyspace keys, entries, uint64_t timestamp) except -1:
    """Whether one of the elements in `entries` was written by `timestamp`."""
    cdef const Element* element = &keys.their_element
    cdef const Row* row
    cdef size_t i
    for _, stored in entries.items():
        checked(keys, element_decode(&keys.their_element, bytes_slice(stored)))
        if element.size and element.dots[0].dot.timestamp <= timestamp:
            return True
        for i in range(element.row_count):
            row = &element.rows[i]
            if row_live(row) and row.counter <= timestamp:
                return True
    return False
