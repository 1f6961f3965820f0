"""Finding conflicts in lifetime records; see lifetime_conflicts.pxd."""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, PART_CLEAR, PART_DEADLINE_OVER, PART_ELEMENT_STATE, PART_EXPIRY, PART_LIFETIMES, PART_REGISTER,
    PART_REPLACEMENT, REGISTER_TOMBSTONE, Change, Part, change_parse, change_validate, full_state_covers, part_next,
    put_change,
)
from everwrite.crdt.clock cimport Dot, dot_compare, vector_covers
from everwrite.crdt.join cimport Seen, seen_covers
from everwrite.crdt.kind_traits cimport TRAITS, element_name_fits, element_value_fits
from everwrite.crdt.state cimport (
    KIND_BITS, KIND_FIELD_TTL, KIND_STRING, SPACE_USER, TTL_EVICTED, Element, Head, Lifetimes, TtlWrite, element_decode,
    head_clear, head_deadline, head_kind, head_write_dot,
)
from everwrite.crdt.ttl.field_expiry cimport ttl_deadline
from everwrite.crdt.ttl.lifetimes cimport (
    ENDED_STATE_BYTES_MAX, KEY_EVICTION, OTHER_END, LifetimeEnd, explicit_ttl, has_passed, head_lifetimes, is_repaired,
    lifetimes_decode, newest_reset, newest_ttl_write, next_lifetime_end, no_ttl_write,
)
from everwrite.keys.deltas cimport takes_updates
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport merge_change
from everwrite.keys.swept cimport is_sweep_offered, withdraw_sweep
from everwrite.keys.ttl.ended_states cimport ended_state_in
from everwrite.keys.ttl.lifetime_writes cimport newest_lifetime_end, put_ended_state, records_lifetimes
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts
from everwrite.replica.ttl.expiry_repairs cimport (
    Extension, SurvivorsTtl, begin_extension, checked, copied, has_own_ttl, has_unstable_updates, is_own,
    last_own_update, load_their_head, outlives, wanted_ttl,
)
from everwrite.replica.ttl.lapses cimport Standing, follow_lapse, may_lapse, show_removals, standing_of
from everwrite.replica.ttl.unrecorded_conflicts cimport shows_unrecorded_end
from everwrite.types.strings.siblings cimport is_set_anew
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, reader_of
from everwrite.util.status cimport Status

cdef enum:
    # Of a state that has been joined ahead in steps. A conflict has it joined again, in one step and in memory.
    REJOINED_BYTES_MAX = 4 * ENDED_STATE_BYTES_MAX


cdef struct BeforeMerge:
    # What the rules compare with the loaded key after a merge.
    Standing own
    TtlWrite written        # the newest explicit write of the TTL
    Dot dropped             # these three as in the lifetime record
    Dot restart
    Dot repair
    uint64_t unseen         # a checksum of its unseen writes
    Dot replacement


cdef bint is_recorded(ExpiryConflicts conflicts, const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef bint deletes = False, resets = False
    if last_own_update(conflicts.keys) == 0:
        return True     # no rule applies
    cdef bint finalized = records_lifetimes(conflicts.keys)
    if change.flags & CHANGE_FULL_STATE:
        return _is_recorded_state(conflicts.keys, change, finalized)
    while part_next(&r, &part) == 1:
        if part.tag == PART_LIFETIMES:
            return True
        resets |= part.tag == PART_DEADLINE_OVER or (deletes and part.tag == PART_EXPIRY)
        if part.tag == PART_REGISTER or part.tag == PART_REPLACEMENT:
            deletes = part.tag == PART_REGISTER and part.flags == REGISTER_TOMBSTONE
    return finalized and not resets and not 0 < conflicts.keys.head.expiry_dot.timestamp <= conflicts.newest_restored


cdef bint _is_recorded_state(Keyspace keys, const Change* change, bint finalized) noexcept nogil:
    if not load_their_head(keys, change):
        return True
    cdef bint has_record = keys.theirs.has_lifetimes
    # The floors of a recorded reset must not pass for an unrecorded end.
    if has_record and keys.theirs.lifetimes.reset.dot.timestamp:
        return True
    if has_record and _brings_new_end(keys, change):
        return True
    # A lifetime that ended before the finalization can arrive after it.
    return (finalized or has_record) and not shows_unrecorded_end(keys, change)


cdef uint64_t _unseen_checksum(const Head* head) noexcept nogil:
    cdef uint64_t total = 0
    cdef int i
    for i in range(head.lifetimes.unseen.count if head.has_lifetimes else 0):
        total += head.lifetimes.unseen.writes[i].dot.timestamp
    return total


cdef int _keep_overwritten_ttl(Keyspace keys, const Change* change) noexcept nogil:
    """Start a record if two origins' writes of the TTL meet: a delete may yet arrive that has seen only the newer."""
    cdef Dot held = keys.head.expiry_dot, given = Dot(0, 0)
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    if keys.head.has_lifetimes or not keys.head.has_expiry or held.origin == change.dot.origin:
        return Status.OK
    # A store that only copies a cluster's data, as a backup does, cannot know whether that has been finalized.
    if not (keys.has_other_regions or last_own_update(keys)):
        return Status.OK
    if vector_covers(keys.key_horizon(), held.origin, held.timestamp) or not takes_updates(keys):
        return Status.OK
    if change.flags & CHANGE_FULL_STATE:
        if load_their_head(keys, change) and keys.theirs.has_expiry and _is_new_update(keys, keys.theirs.expiry_dot):
            given = keys.theirs.expiry_dot
    else:
        while part_next(&r, &part) == 1:
            if part.tag == PART_EXPIRY and not part.flags & TTL_EVICTED:
                given = change.dot
    if given.timestamp == 0 or given.origin == held.origin or not records_lifetimes(keys):
        return Status.OK
    return Status.ERR_MEMORY if head_lifetimes(&keys.head) == NULL else Status.OK


cdef void _note_before(Keyspace keys, BeforeMerge* before) noexcept nogil:
    cdef const Head* head = &keys.head
    before.written, before.own = explicit_ttl(head), standing_of(keys)
    # A delete that follows another store's SET may leave no trace of it, so the updates before it keep their TTL.
    if head.has_register and not head.tombstone and before.own.updated < head_write_dot(head).timestamp:
        if dot_compare(newest_ttl_write(head).dot, head_write_dot(head)) < 0:
            before.written = newest_ttl_write(head)
    before.unseen, before.replacement = _unseen_checksum(head), head.replacement.dot
    before.dropped = before.restart = before.repair = Dot(0, 0)
    if head.has_lifetimes:
        before.dropped, before.restart = head.lifetimes.dropped.dot, head.lifetimes.restart
        before.repair = head.lifetimes.repair


cdef int merge_recorded(ExpiryConflicts conflicts, const Change* change) noexcept nogil:
    cdef BeforeMerge before
    cdef int status = _keep_overwritten_ttl(conflicts.keys, change)
    if status < 0 or last_own_update(conflicts.keys) == 0:
        return status or merge_change(conflicts.keys, change)
    _note_before(conflicts.keys, &before)
    if _brings_new_end(conflicts.keys, change):
        return _merge_ends(conflicts, change, &before)
    if conflicts.watching and not change.flags & CHANGE_FULL_STATE and conflicts.forget_removed(change, True) < 0:
        return Status.ERR_FAILED
    status = merge_change(conflicts.keys, change)
    if status < 0:
        return status
    if may_lapse(conflicts.keys, &before.own, conflicts.has_lapses) or _may_lose_ttl(conflicts.keys, &before):
        return _queue_after_merge(conflicts, &before, Dot(0, 0), empty_slice())
    return status


# ---- updates that have survived a reset ----


cdef bint _may_lose_ttl(Keyspace keys, const BeforeMerge* before) noexcept nogil:
    """Whether the merge has changed what decides the TTL, and survivors should have another one."""
    cdef const Head* head = &keys.head
    cdef bint changed = (
        dot_compare(newest_reset(head), before.own.reset) != 0
        or dot_compare(explicit_ttl(head).dot, before.written.dot) != 0
        or dot_compare(head.replacement.dot, before.replacement) != 0
    )
    # A delete may have removed the survivors for which this store has repaired the TTL.
    if is_repaired(head) and is_own(keys, head.expiry_dot.origin) and head_deadline(head):
        if dot_compare(newest_reset(head), before.own.reset) != 0:
            return True
    if head.has_lifetimes:
        changed |= dot_compare(head.lifetimes.dropped.dot, before.dropped) != 0
        changed |= dot_compare(head.lifetimes.restart, before.restart) != 0
        changed |= dot_compare(head.lifetimes.repair, before.repair) != 0 or _unseen_checksum(head) != before.unseen
    return changed and wanted_ttl(keys, before.written).deadline != head_deadline(head)


cdef int _queue_after_merge(
    ExpiryConflicts conflicts, const BeforeMerge* before, Dot previous, Slice state
) noexcept with gil:
    """`previous` and `state`: for `follow_lapse`."""
    cdef Keyspace keys = conflicts.keys
    cdef SurvivorsTtl repair
    try:
        key = copied(keys.loaded_key())
        checked(keys, keys.load(SPACE_USER, bytes_slice(key)))
        if _may_lose_ttl(keys, before):
            repair = SurvivorsTtl()
            repair.key, repair.held = key, before.written
            conflicts.queue_urgent(repair)
        if state.size or may_lapse(keys, &before.own, conflicts.has_lapses):
            follow_lapse(conflicts, &before.own, previous, state)
        return Status.OK
    except BaseException as error:
        # Native callers take no exception.
        return conflicts.fail(error)


# ---- ends of lifetimes ----


cdef const Lifetimes* _their_lifetimes(Keyspace keys, const Change* change) noexcept nogil:
    """The change's record, decoded into `keys.theirs`; NULL if it has none."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    if change.flags & CHANGE_FULL_STATE:
        return keys.theirs.lifetimes if load_their_head(keys, change) and keys.theirs.has_lifetimes else NULL
    while part_next(&r, &part) == 1:
        if part.tag == PART_LIFETIMES:
            head_clear(&keys.theirs)
            if head_lifetimes(&keys.theirs) != NULL and lifetimes_decode(keys.theirs.lifetimes, part.value) >= 0:
                return keys.theirs.lifetimes
    return NULL


cdef bint has_lifetime_ends(Keyspace keys, const Change* change) noexcept nogil:
    cdef const Lifetimes* record = _their_lifetimes(keys, change)
    return record != NULL and record.ends.size != 0


cdef inline bint _is_new_update(Keyspace keys, Dot dot) noexcept nogil:
    return keys.key_context(dot.origin) < dot.timestamp


cdef bint _brings_new_end(Keyspace keys, const Change* change) noexcept nogil:
    cdef const Lifetimes* record = _their_lifetimes(keys, change)
    cdef LifetimeEnd end
    if record == NULL:
        return False
    cdef Reader ends = reader_of(buffer_slice(&record.ends))
    while next_lifetime_end(&ends, &end):
        if _is_new_update(keys, end.dot):
            return True
    return False


cdef class NewEnd:
    """A `LifetimeEnd` that the loaded key does not include."""

    cdef Dot dot
    cdef Dot ttl
    cdef Dot previous
    cdef int cause
    cdef bint is_apart
    cdef bytes inline_state

    cdef bytes state(self, Keyspace keys, const Change* change):
        cdef Slice found
        if not self.is_apart:
            return self.inline_state
        checked(keys, ended_state_in(keys, change, self.dot, &found))
        return copied(found)


cdef list _new_ends(Keyspace keys, const Lifetimes* record, bint of_state):
    """Sorted so that each state follows those of the ends that it includes."""
    cdef Reader r = reader_of(buffer_slice(&record.ends))
    cdef LifetimeEnd end
    cdef NewEnd found
    ends = []
    while next_lifetime_end(&r, &end):
        if _is_new_update(keys, end.dot):
            found = NewEnd()
            found.dot, found.ttl, found.previous = end.dot, end.ttl, end.previous
            found.cause, found.is_apart = end.cause, end.is_apart
            # A delta follows the changes that its state shows, which can be large.
            found.inline_state = copied(end.state) if of_state else b""
            ends.append((end.previous.timestamp if _is_new_update(keys, end.previous) else 0, len(ends), found))
    return [each for _, _, each in sorted(ends)]


cdef int _merge_ends(ExpiryConflicts conflicts, const Change* change, BeforeMerge* before) noexcept with gil:
    """Merge a change that ends lifetimes. `keys.theirs` has its record."""
    cdef Keyspace keys = conflicts.keys
    cdef Dot previous = newest_lifetime_end(keys)
    cdef Dot ended = keys.theirs.lifetimes.ended
    cdef Extension extension
    cdef NewEnd end
    cdef Dot extended
    cdef Buffer state
    buffer_init(&state)
    try:
        ends = _new_ends(keys, keys.theirs.lifetimes, change.flags & CHANGE_FULL_STATE)
        for end in ends:
            ended = end.ttl if dot_compare(end.ttl, ended) > 0 else ended   # the removal of leftovers does not raise it
        if has_unstable_updates(keys) and not _includes_own_updates(keys, change):
            checked(keys, put_ended_state(keys, &state))
        extension = conflicts.find_extension()
        if extension is not None and dot_compare(ended, extension.ttl) > 0:
            extension.cancel()      # a newer TTL has passed
            conflicts.keep_extension(extension)
        extended = _own_ttl(keys, Dot(0, 0)).dot if extension is None else extension.ttl
        if extended.timestamp and change.flags and not (is_sweep_offered() and change.parts.size > REJOINED_BYTES_MAX):
            _merge_ended_states(conflicts, change, ends, ended, extended)
        _merge_keeping_extended(conflicts, change, ends, ended)
        if keys.errors.failed:
            return Status.ERR_FAILED
        if _queue_after_merge(conflicts, before, previous, buffer_slice(&state)) < 0:
            return Status.ERR_FAILED
        if state.size and dot_compare(before.own.ended, standing_of(keys).ended) < 0:
            show_removals(conflicts, previous, buffer_slice(&state))
        return Status.OK
    except BaseException as error:
        # Native callers take no exception.
        return conflicts.fail(error)
    finally:
        buffer_free(&state)
        buffer_free(&keys.theirs.lifetimes.ends)    # a delta's can be large


cdef bint _includes_own_updates(Keyspace keys, const Change* change) noexcept nogil:
    """Whether the change is a delta with a clear that covers this store's newest update of the loaded key."""
    cdef Dot own = Dot(keys.own_origin, last_own_update(keys))
    cdef Reader r = reader_of(change.parts)
    cdef Seen seen
    cdef Part part
    while not change.flags & CHANGE_FULL_STATE and part_next(&r, &part) == 1:
        seen = Seen(NULL, 0, part.dots, part.dot_count, True, change.dot)
        if part.tag == PART_CLEAR and seen_covers(&seen, own):
            return True
    return False


cdef int _merge_ended_states(
    ExpiryConflicts conflicts, const Change* change, list ends, Dot ended, Dot extended
) except -1:
    """Merge what the key held before each end of a TTL up to `extended`, as the log would have brought it.

    The change includes these states, so it leaves the same result with and without them, and they need no logging.
    """
    cdef Keyspace keys = conflicts.keys
    cdef Change earlier
    cdef NewEnd end
    key = copied(keys.loaded_key())
    for end in ends:
        keys.encoded.size = 0
        checked(keys, put_change(&keys.encoded, CHANGE_FULL_STATE, Dot(0, 0), 0, change.key))
        body = copied(buffer_slice(&keys.encoded)) + end.state(keys, change)
        if not _is_included(keys, body, change):
            continue
        # The condition of a newer TTL can fail against this store's.
        if dot_compare(end.ttl, extended) >= 0 and keys.theirs.ttl_count == 0:
            continue
        withdraw_sweep()    # if the change was joined ahead, it was with the key as it is now
        change_parse(bytes_slice(body), &earlier)
        if _is_new_update(keys, end.previous):
            _merge_keeping_extended(conflicts, &earlier, ends, ended)
        else:
            checked(keys, merge_change(keys, &earlier))
        checked(keys, keys.load(SPACE_USER, bytes_slice(key)))
    return 0


cdef bint _is_included(Keyspace keys, bytes body, const Change* change) except -1:
    """Whether `body` is a valid state, and the loaded key and the state `change` together include it.

    If so, `keys.theirs` has its head.
    """
    cdef uint64_t newest = 0
    cdef Change earlier
    cdef Dot dot
    cdef size_t i
    if change_validate(bytes_slice(body), True, &newest) < 0:
        return False
    change_parse(bytes_slice(body), &earlier)
    load_their_head(keys, &earlier)
    for i in range(keys.theirs.size):
        dot = Dot(keys.theirs.rows[i].origin, keys.theirs.rows[i].context)
        if _is_new_update(keys, dot) and not full_state_covers(change, dot):
            return False
    return True


cdef int _merge_keeping_extended(ExpiryConflicts conflicts, const Change* change, list ends, Dot ended) except -1:
    """Merge a change that has the first new one of `ends`. Keep what it removes if this store has extended that."""
    cdef Keyspace keys = conflicts.keys
    cdef NewEnd each, end = None
    cdef Extension repair = None
    for end in ends:
        if _is_new_update(keys, end.dot):
            repair = _extension_of(conflicts, end, ended)
            break
    if repair is None:
        return checked(keys, merge_change(keys, change))
    entries = repair.copy_entries(keys) if not TRAITS[repair.kind].rights else {}
    for each in ends:
        if _is_new_update(keys, each.dot):
            if each.cause != OTHER_END:
                repair.restarts.setdefault(each.dot.origin, each.dot.timestamp)
            if change.flags and dot_compare(each.ttl, repair.ttl) <= 0:
                _add_unseen_elements(keys, repair, each.state(keys, change), entries)
    checked(keys, merge_change(keys, change))
    checked(keys, keys.load(SPACE_USER, bytes_slice(repair.key)))
    if is_set_anew(keys, repair.kind):
        return 0    # a SET, which replaces value and TTL
    repair.keep_removed(keys, entries)
    if dot_compare(explicit_ttl(&keys.head).dot, repair.ttl) <= 0:
        repair.expiry = keys.head.expiry_dot
    if repair.content or head_deadline(&keys.head) != repair.deadline:
        repair.writers[end.dot.origin] = keys.clock.now_ms()
    if not repair.writers:
        repair.restarts.clear()
    repair.is_watched = True
    return conflicts.keep_extension(repair)


cdef int _add_unseen_elements(Keyspace keys, Extension repair, bytes state, entries) except -1:
    """If an ended state has no head, add its elements to `entries` that have an update which the loaded key lacks."""
    cdef const Element* element = &keys.their_element
    cdef Reader r = reader_of(bytes_slice(state))
    cdef int kind = KIND_BITS if repair.kind == KIND_STRING else repair.kind
    cdef bint is_unseen = False
    cdef Part part
    cdef size_t i
    while part_next(&r, &part) == 1 and part.tag == PART_ELEMENT_STATE and part.kind in (kind, KIND_FIELD_TTL):
        if not _decodes_as_element(part.kind, part.name, part.value, &keys.their_element):
            break
        if part.kind == KIND_FIELD_TTL:     # of the field before it
            if is_unseen and ttl_deadline(element) > 0:
                repair.field_deadlines.put(copied(part.name), b"%d" % ttl_deadline(element))
            continue
        is_unseen = False
        for i in range(element.size):
            is_unseen |= _is_new_update(keys, element.dots[i].dot)
        for i in range(element.row_count):
            is_unseen |= _is_new_update(keys, Dot(element.rows[i].origin, element.rows[i].counter))
        if is_unseen:
            entries.put(copied(part.name), copied(part.value))
            repair.field_deadlines.discard(copied(part.name))
    return 0


cdef bint _decodes_as_element(int kind, Slice name, Slice stored, Element* into) noexcept nogil:
    cdef size_t i
    if not element_name_fits(kind, name) or element_decode(into, stored) < 0:
        return False
    for i in range(into.size):
        if not element_value_fits(kind, into.dots[i].value):
            return False
    return True


cdef Extension _extension_of(ExpiryConflicts conflicts, NewEnd end, Dot ended):
    """This store's extension of the lifetime that `end` has ended, or None. `ended`: the newest one that has."""
    cdef Keyspace keys = conflicts.keys
    cdef Extension repair = conflicts.find_extension()
    if repair is not None and not repair.is_replaced(keys) and dot_compare(end.ttl, repair.ttl) < 0:
        return None if end.cause == KEY_EVICTION and repair.deadline else repair
    cdef Standing now = standing_of(keys)
    cdef TtlWrite own = _own_ttl(keys, end.ttl)
    cdef int order = dot_compare(ended, own.dot)
    if not (own.dot.timestamp and head_kind(&keys.head) and outlives(&keys.head, end.ttl)):
        return None
    if has_passed(own, keys.clock.now_ms()) or order > 0 or (order == 0 and now.holds):
        return None
    if order < 0 and not now.holds and dot_compare(now.ttl.dot, own.dot) == 0:
        return None     # its condition has failed, which a repair may hide
    if end.cause == KEY_EVICTION and own.deadline:
        return None     # only a PERSIST prevents an eviction
    if own.deadline == 0 and _has_end_of(&keys.head, own.dot):
        return None     # it is no PERSIST: the removal of leftovers has ended it
    # The TTL is that of a later lifetime, or of another value.
    if dot_compare(now.ended, end.ttl) >= 0 or _has_restarted_since(&keys.head, end.ttl):
        return None
    if dot_compare(now.removal, end.ttl) > 0 or dot_compare(head_write_dot(&keys.head), end.ttl) > 0:
        return None
    if is_own(keys, now.reset.origin) and dot_compare(now.reset, end.ttl) > 0:
        if not keys.head.has_lifetimes or dot_compare(keys.head.lifetimes.reset_saw, end.ttl) < 0:
            return None
    repair = begin_extension(keys)
    repair.ttl, repair.deadline, repair.register = own.dot, own.deadline, keys.head.dot
    return repair


cdef bint _has_end_of(const Head* head, Dot ttl) noexcept nogil:
    cdef Reader ends = reader_of(buffer_slice(&head.lifetimes.ends) if head.has_lifetimes else empty_slice())
    cdef LifetimeEnd end
    while next_lifetime_end(&ends, &end):
        if dot_compare(end.ttl, ttl) == 0:
            return True
    return False


cdef bint _has_restarted_since(const Head* head, Dot ttl) noexcept nogil:
    cdef Reader ends = reader_of(buffer_slice(&head.lifetimes.ends) if head.has_lifetimes else empty_slice())
    cdef LifetimeEnd end
    while next_lifetime_end(&ends, &end):
        if end.cause != OTHER_END and dot_compare(end.dot, ttl) > 0:
            return True
    return False


cdef TtlWrite _own_ttl(Keyspace keys, Dot ended) noexcept nogil:
    """The loaded key's TTL before other stores' resets and repairs, if this store has set it; else timestamp 0.

    `ended`: the TTL that a refill must have seen.
    """
    cdef const Head* head = &keys.head
    cdef TtlWrite write = explicit_ttl(head)
    cdef Dot reset = newest_reset(head)
    if dot_compare(write.dot, reset) >= 0 and not is_repaired(head):
        return TtlWrite(write.dot, head_deadline(head), 0) if has_own_ttl(keys) else no_ttl_write()
    # The refill of a key that was emptied in time drops the TTL, as PERSIST does.
    if dot_compare(write.dot, reset) < 0 and is_own(keys, reset.origin):
        if head.has_lifetimes and dot_compare(head.lifetimes.reset_saw, ended) >= 0:
            return TtlWrite(reset, 0, 0)
        return no_ttl_write()
    if is_own(keys, write.dot.origin) and not (
        head.has_lifetimes and dot_compare(write.dot, head.lifetimes.dropped.dot) <= 0
    ):
        return write
    return no_ttl_write()
