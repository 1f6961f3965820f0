"""Finding conflicts in lifetime records; see lifetime_conflicts.pxd."""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, PART_CLEAR, PART_DEADLINE_OVER, PART_EXPIRY, PART_LIFETIMES, PART_REGISTER, PART_REPLACEMENT,
    REGISTER_TOMBSTONE, Change, Part, part_next,
)
from everwrite.crdt.clock cimport Dot, dot_compare, vector_covers
from everwrite.crdt.join cimport Seen, seen_covers
from everwrite.crdt.state cimport SPACE_USER, TTL_EVICTED, Head, Lifetimes, head_clear, head_context, head_expired
from everwrite.crdt.ttl.lifetimes cimport (
    LifetimeEnd, explicit_ttl, head_lifetimes, lifetimes_decode, newest_reset, next_lifetime_end,
)
from everwrite.keys.deltas cimport takes_updates
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport merge_change
from everwrite.keys.ttl.lifetime_writes cimport newest_lifetime_end, put_ended_state, records_lifetimes
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts
from everwrite.replica.ttl.expiry_repairs cimport (
    checked, copied, has_unstable_updates, is_late, is_new_update, is_own, last_own_update, load_their_head,
)
from everwrite.replica.ttl.extended_ends cimport merge_extended_ends
from everwrite.replica.ttl.lapses cimport Lapse, find_lapse, follow_lapse, may_lapse, overturns_expiry, show_removals
from everwrite.replica.ttl.standing cimport Standing, standing_of
from everwrite.replica.ttl.survivor_ttls cimport SurvivorsTtl, lags_repair, may_need_other_ttl
from everwrite.replica.ttl.unrecorded_conflicts cimport shows_unrecorded_end
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, reader_of
from everwrite.util.status cimport Status


cdef struct BeforeMerge:
    # What the rules compare with the loaded key after a merge.
    Standing own
    Dot dropped             # these three as in the lifetime record
    Dot restart
    Dot repair
    uint64_t unseen         # a checksum of its unseen writes
    Dot replacement
    Dot register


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
    # A state that includes this store's TTL does not tell an end from a change of the key's type.
    if finalized and head_context(&keys.theirs, keys.head.expiry_dot.origin) >= keys.head.expiry_dot.timestamp:
        if not head_expired(&keys.head, keys.clock.now_ms()):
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
        if load_their_head(keys, change) and keys.theirs.has_expiry and is_new_update(keys, keys.theirs.expiry_dot):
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
    before.own = standing_of(keys)
    before.unseen, before.replacement, before.register = _unseen_checksum(head), head.replacement.dot, head.dot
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
    if (
        _needs_ttl_repair(conflicts.keys, &before) or _starts_lapse(conflicts.keys, change, &before)
        or (conflicts.has_lapses and may_lapse(conflicts.keys, &before.own))
    ):
        return _queue_after_merge(conflicts, change, &before, Dot(0, 0), empty_slice())
    return status


cdef bint _has_changed_ttls(Keyspace keys, const BeforeMerge* before) noexcept nogil:
    """Whether the merge has changed something that decides the TTL."""
    cdef const Head* head = &keys.head
    cdef bint changed = (
        dot_compare(newest_reset(head), before.own.reset) != 0
        or dot_compare(explicit_ttl(head).dot, before.own.written) != 0
        or dot_compare(head.replacement.dot, before.replacement) != 0
        or dot_compare(head.dot, before.register) != 0
    )
    if head.has_lifetimes:
        changed |= dot_compare(head.lifetimes.dropped.dot, before.dropped) != 0
        changed |= dot_compare(head.lifetimes.restart, before.restart) != 0
        changed |= _unseen_checksum(head) != before.unseen
        changed |= dot_compare(head.lifetimes.repair, before.repair) != 0 and not lags_repair(keys)
    return changed


cdef inline bint _needs_ttl_repair(Keyspace keys, const BeforeMerge* before) noexcept nogil:
    return _has_changed_ttls(keys, before) and may_need_other_ttl(keys)


cdef bint _starts_lapse(Keyspace keys, const Change* change, const BeforeMerge* before) noexcept nogil:
    """Whether the key's standing before this merge must be kept."""
    return may_lapse(keys, &before.own) and (
        (is_late(keys, change) and _has_changed_ttls(keys, before)) or overturns_expiry(keys, &before.own)
    )


cdef uint64_t _writer_of(Keyspace keys, const Change* change) noexcept nogil:
    """The origin of a delta; of a state, the other origin that has updated the loaded key last."""
    cdef Dot newest = change.dot
    cdef size_t i
    for i in range(keys.head.size if change.flags & CHANGE_FULL_STATE else 0):
        if keys.head.rows[i].context > newest.timestamp and not is_own(keys, keys.head.rows[i].origin):
            newest = Dot(keys.head.rows[i].origin, keys.head.rows[i].context)
    return newest.origin


cdef int _queue_after_merge(
    ExpiryConflicts conflicts, const Change* change, const BeforeMerge* before, Dot previous, Slice state
) noexcept with gil:
    """`previous` and `state`: for `follow_lapse`."""
    cdef Keyspace keys = conflicts.keys
    cdef SurvivorsTtl repair
    try:
        key = copied(keys.loaded_key())
        checked(keys, keys.load(SPACE_USER, bytes_slice(key)))
        if _needs_ttl_repair(keys, before):
            repair = SurvivorsTtl()
            repair.key = key
            conflicts.queue_urgent(repair)
        writer = _writer_of(keys, change) if _starts_lapse(keys, change, before) else 0
        follow_lapse(conflicts, &before.own, writer, previous, state)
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


cdef bint _brings_new_end(Keyspace keys, const Change* change) noexcept nogil:
    cdef const Lifetimes* record = _their_lifetimes(keys, change)
    cdef LifetimeEnd end
    if record == NULL:
        return False
    cdef Reader ends = reader_of(buffer_slice(&record.ends))
    while next_lifetime_end(&ends, &end):
        if is_new_update(keys, end.dot):
            return True
    return False


cdef int _merge_ends(ExpiryConflicts conflicts, const Change* change, BeforeMerge* before) noexcept with gil:
    """Merge a change that ends lifetimes. `keys.theirs` has its record."""
    cdef Keyspace keys = conflicts.keys
    cdef Dot previous = newest_lifetime_end(keys)
    cdef Lapse note
    cdef Buffer state
    buffer_init(&state)
    try:
        if has_unstable_updates(keys) and not _includes_own_updates(keys, change):
            checked(keys, put_ended_state(keys, &state))
        note = find_lapse(conflicts)
        merge_extended_ends(conflicts, change, keys.theirs.lifetimes, &before.own if note is None else &note.before)
        if keys.errors.failed:
            return Status.ERR_FAILED
        if _queue_after_merge(conflicts, change, before, previous, buffer_slice(&state)) < 0:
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
