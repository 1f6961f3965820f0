"""Joining changes; see merge.pxd."""

from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, ELEMENT_TOTAL, ELEMENT_WRITE, PART_CLEAR, PART_COUNTER, PART_DEADLINE_OVER, PART_EDIT,
    PART_ELEMENT, PART_EXPIRY, PART_FLOORS, PART_GUARD, PART_HEAD, PART_LIFETIME, PART_REGISTER, PART_REPLACEMENT,
    PART_SEEN, REGISTER_EXPIRED, REGISTER_TOMBSTONE, STAMP_ORDERED, STAMP_YIELDS, Change, Part, Patch, change_parse,
    dot_at, edit_base, floor_at, is_edit, is_eviction, part_builds_on, part_next, patch_next,
)
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.databases cimport reserved_range_of
from everwrite.crdt.digest cimport DigestKey, digest_key, head_item, no_sum
from everwrite.crdt.join cimport (
    CONFLICT, Seen, add_total, join_expiry, join_head, join_register, join_replacement, join_rows,
)
from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS
from everwrite.crdt.release_0_6.ttl_writes cimport prune_ttl_writes
from everwrite.crdt.scores cimport score_of
from everwrite.crdt.state cimport (
    CREATION_NAME, ELEMENT_KINDS, KIND_FIELD_TTL, KIND_HIDDEN, KIND_STRING, SHOWN_KINDS, SPACE_USER, TTL_EVICTED,
    Collection, Element, Head, Replacement, Row, Sum, element_add_dot, element_clear, element_key, head_collection,
    head_context, head_count, head_deadline, head_decode, head_encode, head_evicted, head_expired, head_find, head_kind,
    head_partial_deadline, head_row, head_string_live, head_ttl_dot, head_write_dot, put_expiry_key, reset_row,
)
from everwrite.crdt.ttl.entries cimport ALL_ROLES, WRITTEN_ROLES, merge_lifetime_part, replace_ttl_entries
from everwrite.crdt.ttl.field_expiry cimport first_indexed
from everwrite.crdt.ttl.lifetimes cimport (
    deadline_of_writes, is_hidden_write, lost_late_write, newest_added, resolve_lifetime, reveal_string,
)
from everwrite.keys.atomic cimport UNDO_NOTHING, UndoableStep, undoable_begin, undoable_end
from everwrite.keys.changes.key_changes cimport KEY_CLEARED, KEY_EVICTED, KEY_EXPIRED, KEY_OWN, KEY_WAS_LIVE, KeyChange
from everwrite.keys.conflicts cimport (
    RULE_EXPIRY, RULE_REPLACE, Written, kinds_alive, note_expiry_times, note_kinds, note_register, note_whole,
    written_in,
)
from everwrite.keys.data_type cimport DataType
from everwrite.keys.delete_wins cimport (
    YIELDING_MANIFEST_VERSION, defeat_after, defeat_before_delta, defeat_before_state, defeat_yielding,
    forget_stable_delete, has_yielding_rows, is_defeated, overwritten_at,
)
from everwrite.keys.elements cimport cover_elements, merge_element, spell_out_context, sweep_kinds
from everwrite.keys.freeing cimport defer_resets
from everwrite.keys.increment_hints cimport hinted_elements, update_hint
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.order_index cimport make_order_key
from everwrite.keys.packing cimport choose_packing, fill_pack, own_pack
from everwrite.keys.override_races cimport check_overridden_state, check_override_notice
from everwrite.keys.replacements cimport discard_writes
from everwrite.keys.sizes cimport describe_head
from everwrite.keys.swept cimport is_sweep_offered
from everwrite.keys.ttl.expired_tally cimport tally_head
from everwrite.keys.ttl.expiry cimport ENDING_MARK, note_ending
from everwrite.keys.ttl.hidden_writes cimport clear_hidden, hide_writes, reveal_sides, reveal_writes, split_named
from everwrite.keys.ttl.sealed_runs cimport restore_runs
from everwrite.storage.memtable cimport INLINE_LIMIT, Entry, entry_value, memtable_find, memtable_patch
from everwrite.util.coding cimport (
    Reader, Slice, buffer_slice, load_u64, load_u64_big, reader_left, reader_of, slice_of, store_u64,
)
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status


cdef enum:
    PREFETCHED_PARTS = 16
    # The parts of which the newest wins. Those of a defeated change must not displace a survivor.
    COMPETING_PARTS = (
        1 << PART_REGISTER | 1 << PART_EDIT | 1 << PART_EXPIRY | 1 << PART_DEADLINE_OVER | 1 << PART_REPLACEMENT
    )
    # Of one that has only yielded. Its register loses by its rank, and its TTL merges as any other.
    YIELDING_PARTS = 1 << PART_EDIT
    LIFETIMES_MANIFEST_VERSION = 5
    RECENT_KINDS_MANIFEST_VERSION = 4
    PREFETCHED_BYTES_MIN = 128  # of a change's parts: a few elements have no cache misses to overlap


cdef struct Ended:
    # A renewed key that a change ends. Its note is taken back unless the change removes any of its content.
    int kind                # 0: there is no note
    size_t noted            # the size of the notes before
    uint64_t checksum       # of its elements before
    bint has_lost


cdef int check_guards(Keyspace keys, const Change* change) noexcept nogil:
    forget_stable_delete(keys)
    cdef int status = _check_guards(keys, change)
    if status == Status.ERR_GUARD and keys.head.collection_count and keys.background() == &keys.nothing:
        # Only then: this reads all of the key's elements.
        status = cover_elements(keys)
        return status if status < 0 else _check_guards(keys, change)
    return status


cdef int _check_guards(Keyspace keys, const Change* change) noexcept nogil:
    """Whether the loaded key's context reaches all that the change builds on."""
    cdef Reader r
    cdef Part part
    cdef Dot dot
    cdef size_t i
    if change.dot.timestamp and keys.key_context(change.dot.origin) >= change.dot.timestamp:
        return Merge.DUPLICATE
    if change.flags & CHANGE_FULL_STATE:
        return Status.OK
    if not keys.includes(change.dot.origin, change.previous) or lacks_base(keys, change):
        return Status.ERR_GUARD
    r = reader_of(change.parts)
    while part_next(&r, &part) == 1:
        if not part_builds_on(&part):
            continue
        for i in range(part.dot_count):
            dot = dot_at(part.dots, i)
            if not keys.includes(dot.origin, dot.timestamp):
                return Status.ERR_GUARD
    return Status.OK


cdef bint lacks_base(Keyspace keys, const Change* change) noexcept nogil:
    return is_edit(change) and not is_defeated(&keys.head, change) and (
        not keys.head.has_register or (keys.head.tombstone and not keys.head.hides_register)
        or dot_compare(keys.head.dot, edit_base(change)) != 0
    )


cdef int apply_change(Keyspace keys, Slice body) noexcept nogil:
    cdef Change change
    cdef int status = change_parse(body, &change)
    if status < 0:
        return status
    status = keys.load(change.key.data[0], slice_of(change.key.data + 1, change.key.size - 1))
    if status < 0:
        return status
    status = check_guards(keys, &change)
    if status != Status.OK:
        return status
    return merge_change(keys, &change)


cdef int merge_change(Keyspace keys, const Change* change) noexcept nogil:
    cdef int status = try_merge(keys, change)
    return keys.errors.fail(status) if status < 0 and status != Status.ERR_MISSED else status


cdef int try_merge(Keyspace keys, const Change* change) noexcept nogil:
    cdef UndoableStep step = UndoableStep(UNDO_NOTHING, keys.lsm.cache.attempt.may_miss)
    cdef size_t noted = keys.notes.taken.size
    if step.may_miss and merge_may_read(keys, change):
        step = undoable_begin(keys)
    else:
        keys.lsm.cache.allow_misses(False)
    cdef int status = undoable_end(keys, step, _merge_change(keys, change))
    if status >= 0:
        return Status.OK
    # What the unfinished merge has left for its later stages, or for the journal.
    keys.notes.taken.size = noted
    keys.notes.losers.size = keys.defeated.size = 0
    keys.order.earliest_removed = False
    return status


cdef bint merge_may_read(Keyspace keys, const Change* change) noexcept nogil:
    if keys.head.collection_count:
        return True
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    while part_next(&r, &part) == 1:
        if part.tag == PART_ELEMENT or part.tag == PART_HEAD:
            return True
    return False


cdef int _merge_change(Keyspace keys, const Change* change) noexcept nogil:
    """state' = join(state, change), for the loaded key. An error leaves it half merged."""
    cdef int kind_before = head_kind(&keys.head)
    cdef int64_t deadline_before = head_deadline(&keys.head)
    cdef int64_t partial_before = head_partial_deadline(&keys.head)
    # For the journal: also the TTL of a deleted value, or of one beside a permanent replacement that is arriving.
    cdef int64_t held_ms = deadline_before or keys.head.lifetime.next_end or keys.head.lifetime.ends % INT64_MAX
    if keys.head.lifetime.next_end and keys.notes.wanted:   # a state has no origin, and defeats this store's writes
        held_ms = deadline_of_writes(&keys.head, change.dot.origin or keys.own_origin, not change.dot.origin, held_ms)
    cdef bint was_mixed = _has_several_kinds(&keys.head)
    cdef bint known, was_ending = keys.head.lifetime.next_end != 0, evicted = head_evicted(&keys.head)
    cdef DigestKey place = digest_key(buffer_slice(&keys.key))
    cdef Sum item = head_item(&keys.head, place), sum_before = keys.head.sum
    cdef uint64_t hinted_before = hinted_elements(keys), created = 0
    cdef Row* row
    cdef uint64_t cuts = keys.head.lifetime.cuts   # by which its elements are hidden
    cdef size_t noted = keys.notes.taken.size
    cdef int status
    if keys.head.pack.kind and own_pack(keys) < 0:
        return Status.ERR_MEMORY
    keys.sizes.growth = keys.sizes.cleared = 0
    if 0 < deadline_before <= keys.tally.next_ms:
        tally_head(keys, -1)
    cdef bint hid_elements = head_count(&keys.head, KIND_HIDDEN) != 0
    if hid_elements:
        sum_before = no_sum()   # voids the hint: revealed elements may have increments
    _prepare_join(&keys.head)
    if change.flags & CHANGE_FULL_STATE:
        status = _merge_full(keys, change)
    else:
        status = _expose_to_delta(keys, change, &cuts) if hid_elements else Status.OK
        status = status or (defeat_before_delta(keys, change) if change.stamp else 0) or _merge_delta(keys, change)
    if status >= 0:
        status = defeat_after(keys, change)
    if status >= 0 and keys.head.ttl_count:
        status = prune_ttl_writes(&keys.head, Dot(0, 0))
    cdef bint has_hidden = head_find(&keys.head, KIND_HIDDEN) != NULL
    if status >= 0 and has_hidden:
        status = restore_runs(keys)
    if status >= 0 and (keys.head.has_record or keys.head.record.count or hid_elements or has_hidden):
        keys.lsm.format_version = max(keys.lsm.format_version, <int>LIFETIMES_MANIFEST_VERSION)
        resolve_lifetime(&keys.head)
        status = _follow_cuts(keys, change, cuts, hid_elements) if keys.head.collection_count else Status.OK
        if status >= 0 and keys.notes.wanted and kind_before and not deadline_before:
            status = _note_late_writes(keys)
    if keys.head.collection_count and TRAITS[keys.head.collections[keys.head.collection_count - 1].kind].recent:
        keys.lsm.format_version = max(keys.lsm.format_version, <int>RECENT_KINDS_MANIFEST_VERSION)
    if change.stamp & STAMP_YIELDS or keys.head.yields or (change.flags and has_yielding_rows(&keys.head)):
        keys.lsm.format_version = max(keys.lsm.format_version, <int>YIELDING_MANIFEST_VERSION)
    if keys.head.rank and keys.lsm.format_version < YIELDING_MANIFEST_VERSION:
        keys.head.overwritten = 0   # release 0.6 cannot read a fold that keeps it
    if status >= 0 and keys.notes.losers.size:
        status = (<DataType>DATA_TYPES[keys.notes.losers_kind]).note_losers(keys, change)
    if status >= 0 and keys.head.collection_count:
        status = update_hint(keys, change, sum_before, hinted_before)
    if status < 0:
        return status
    if change.dot.timestamp:
        row = head_row(&keys.head, change.dot.origin)
        if row == NULL:
            return Status.ERR_MEMORY
        if row.context < change.dot.timestamp:
            row.context = change.dot.timestamp
    if _has_several_kinds(&keys.head):
        known = was_mixed and head_kind(&keys.head) == kind_before
        keys.conflicts_type += not was_mixed
        status = note_kinds(&keys.notes, keys, keys.clock.now_ms(), change, known)
        if status < 0:
            return status
    if keys.notes.taken.size > noted:
        note_expiry_times(keys, noted, change, held_ms)
    if keys.key.data[0] == SPACE_USER:
        keys.user_change_count += 1
        if keys.changes.consumers != NULL:
            _record_merge(keys, change, kind_before != 0, deadline_before)
        if deadline_before and kind_before and not evicted:
            _count_expired(keys, deadline_before)
    status = _find_field_deadline(keys) if keys.order.earliest_removed else Status.OK
    if 0 < head_deadline(&keys.head) <= keys.tally.next_ms:
        tally_head(keys, 1)
    if not kind_before and change.dot.origin == keys.own_origin and not change.flags & CHANGE_FULL_STATE:
        created = change.dot.timestamp
    if status >= 0:
        status = _store_head(keys, kind_before, deadline_before, place, item, created)
    cdef int64_t partial = head_partial_deadline(&keys.head)
    cdef bint is_ending = keys.head.lifetime.next_end != 0
    if status >= 0 and (partial != partial_before or is_ending > was_ending) and keys.key.data[0] == SPACE_USER:
        status = _move_expiry(keys, partial_before, partial, head_deadline(&keys.head), ENDING_MARK * is_ending)
        status = status or (note_ending(keys, partial) if is_ending else Status.OK)
    return status


cdef inline bint _has_several_kinds(const Head* head) noexcept nogil:
    return head.collection_count and head.collection_count + head_string_live(head) > 1 and kinds_alive(head) > 1


cdef inline void _prepare_join(Head* head) noexcept nogil:
    """Undo what decoding has derived."""
    if head.lifetime.first_ended:
        reveal_string(head)
    if head.has_missed_ttl:
        head.expiry_dot, head.has_missed_ttl = head.dot, False


cdef int _expose_to_delta(Keyspace keys, const Change* change, uint64_t* cuts) noexcept nogil:
    """Reveal the hidden writes that a delta may remove or add to. Its writer may have seen them."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef int status = Status.OK
    while status == Status.OK and part_next(&r, &part) == 1:
        if part.tag == PART_ELEMENT and TRAITS[part.kind].rights and part.name.size >= CREATION_NAME:
            status = reveal_writes(keys, NULL, Dot(load_u64_big(part.name.data), load_u64_big(part.name.data + 8)))
        if part.tag == PART_CLEAR or (part.tag == PART_ELEMENT and TRAITS[part.kind].rights):
            cuts[0] = 1     # no head's, so that all elements are split again
    return status or split_named(keys, change, NULL, True)


cdef int _follow_cuts(Keyspace keys, const Change* change, uint64_t before, bint hid_elements) noexcept nogil:
    """After a merge: hide exactly the writes before their run's cut. They were split by the cuts `before`."""
    cdef const Head* head = &keys.head
    cdef bint is_hidden = is_hidden_write(head, change.dot)
    cdef int at, i, status = Status.OK
    if head.lifetime.cuts != before or change.flags & CHANGE_FULL_STATE:
        status = reveal_writes(keys, head, Dot(0, 0)) or hide_writes(keys, head)
    elif is_hidden or hid_elements:
        status = split_named(keys, change, head, not is_hidden)
    if head_find(&keys.head, KIND_HIDDEN) != NULL and head_count(&keys.head, KIND_HIDDEN) == 0:
        # Only pointers can be left, and floors, which go back to their elements.
        status = status or reveal_sides(keys) or reveal_writes(keys, NULL, Dot(0, 0))
        at = head_find(&keys.head, KIND_HIDDEN) - &keys.head.collections[0]
        keys.head.collection_count -= 1
        for i in range(at, keys.head.collection_count):
            keys.head.collections[i] = keys.head.collections[i + 1]
    return status


cdef int _note_late_writes(Keyspace keys) noexcept nogil:
    """After a merge into a key that showed without a TTL."""
    cdef Dot lost = lost_late_write(&keys.head)
    if lost.timestamp == 0 or not head_kind(&keys.head):
        return Status.OK
    return note_whole(keys, RULE_EXPIRY, keys.head.lifetime.dot, lost)


cdef void _count_expired(Keyspace keys, int64_t deadline_before) noexcept nogil:
    if head_deadline(&keys.head) != deadline_before or not head_kind(&keys.head):
        keys.expired_keys += deadline_before <= keys.clock.now_ms() and reserved_range_of(keys.loaded_key()) != 0


cdef void _record_merge(Keyspace keys, const Change* change, bint was_live, int64_t deadline_before) noexcept nogil:
    cdef KeyChange record
    record.position, record.timestamp, record.growth = keys.log.wal.end, change.dot.timestamp, keys.sizes.growth
    record.flags = (
        KEY_WAS_LIVE * was_live | KEY_CLEARED * keys.sizes.cleared
        | KEY_OWN * (change.dot.origin == keys.own_origin) | KEY_EVICTED * is_eviction(change)
    )
    describe_head(&keys.head, &record)
    if was_live and record.deadline and not 0 < deadline_before <= record.deadline:
        if record.deadline <= keys.clock.now_ms() and not 0 < deadline_before <= keys.clock.now_ms():
            record.flags |= KEY_EXPIRED
    keys.changes.append(keys.loaded_key(), &record)


cdef int _merge_delta(Keyspace keys, const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Reader ahead = r
    cdef Part part
    cdef Seen seen
    cdef Row row
    cdef Row* held
    cdef Dot dot
    cdef int status
    cdef size_t i
    cdef Written stood, came
    cdef Ended ended
    cdef const uint8_t* start
    cdef bint own = change.dot.origin == keys.own_origin, first_element = True, spares_own = False
    cdef uint64_t overwritten = overwritten_at(&keys.head), rank = change.basis if change.stamp & STAMP_YIELDS else 0
    seen.rows = NULL
    ended.kind = 0
    while True:
        start = r.at
        status = part_next(&r, &part)
        if status == 0 and ended.kind and not ended.has_lost:
            if ended.kind != KIND_STRING or head_string_live(&keys.head):
                keys.notes.taken.size = ended.noted
        if status <= 0:
            return status
        seen.dots = part.dots
        seen.dot_count = part.dot_count
        seen.vector = part.tag == PART_CLEAR
        spares_own |= part.tag == PART_GUARD and part.dot_count == 0    # removals of hidden writes follow
        seen.own = Dot(0, 0) if spares_own and not (part.tag == PART_ELEMENT and part.flags) else change.dot
        if is_defeated(&keys.head, change) and 1 << part.tag & (
            COMPETING_PARTS if change.basis < keys.head.deleted.timestamp else YIELDING_PARTS
        ):
            continue
        if part.tag == PART_REGISTER:
            if part.flags & REGISTER_EXPIRED:
                if keys.head.yields or dot_compare(head_write_dot(&keys.head), part.over) <= 0:
                    part.after = min(part.after, part.over.timestamp)
                    status = join_register(
                        &keys.head, part.over, True, part.value, part.over, part.after, part.after > 0
                    )
            else:
                if keys.large.size and change.body.data == keys.delta.data:
                    part.value = keys.large
                stood = written_in(&keys.head)
                came.dot, came.deleted, came.value = change.dot, part.flags & REGISTER_TOMBSTONE, part.value
                status = join_register(
                    &keys.head, came.dot, came.deleted, came.value, part.over,
                    min(part.after, came.dot.timestamp) or rank, rank != 0 and part.after == 0,
                )
                if status & CONFLICT and not own:
                    status = _note_lost(keys, &stood, &came)
        elif part.tag == PART_COUNTER:
            row = _row_of_total(change, &part)
            status = join_rows(&keys.head.rows, &keys.head.size, &keys.head.capacity, &row, 1)
        elif part.tag == PART_FLOORS:
            status = _join_floors(&keys.head.rows, &keys.head.size, &keys.head.capacity, &part)
        elif part.tag == PART_EXPIRY and not _has_lifetime_part(r):
            dot = part.over if part.flags & TTL_EVICTED else change.dot
            status = join_expiry(&keys.head, dot, part.deadline, part.flags)
        elif part.tag == PART_LIFETIME:
            status = merge_lifetime_part(&keys.head, &part, change.dot, _surviving_roles(&keys.head, change))
        elif part.tag == PART_SEEN:
            status = check_override_notice(keys, change, &part)
            for i in range(part.dot_count):
                dot = dot_at(part.dots, i)
                held = head_row(&keys.head, dot.origin)
                if held == NULL:
                    return Status.ERR_MEMORY
                held.seen = max(held.seen, dot.timestamp)
        elif part.tag == PART_DEADLINE_OVER:
            status = Status.OK if own else _note_renewed_key(keys, change.dot, part.over, &ended)
            if status >= 0 and not _has_lifetime_part(r):
                status = join_expiry(&keys.head, part.over, 0)
        elif part.tag == PART_CLEAR:
            # What its writer had hidden may show here, and the other way round.
            status = clear_hidden(keys, part.kind, &seen) if head_count(&keys.head, KIND_HIDDEN) else Status.OK
            if part.kind == 1 << KIND_HIDDEN:
                status = status or sweep_kinds(keys, SHOWN_KINDS, &seen, NULL)
            else:
                status = status or sweep_kinds(keys, part.kind, &seen, NULL)
                ended.has_lost = ended.kind and ended.checksum != keys.head.sum.low
        elif part.tag == PART_ELEMENT:
            status = 0
            if first_element and part.floor_count and not part.flags:
                status = defer_resets(keys, part.kind, start, &r, change.dot)
            choose_packing(keys, part.kind, change.parts.size)
            if first_element and status == 0 and part.kind == keys.head.pack.kind and keys.head.pack.bytes.size == 0:
                status = _fill_new_pack(keys, change, start, &r)
            first_element = False
            if part.kind != keys.head.pack.kind and ahead.at <= r.at and reader_left(&r) >= PREFETCHED_BYTES_MIN:
                ahead = _prefetch_elements(keys, r)
            status = status or _delta_element(keys, change, &part, &seen)
        elif part.tag == PART_EDIT:
            # Only a point-in-time replay gets here without the base.
            if not lacks_base(keys, change) and dot_compare(change.dot, part.over) > 0:
                status = _patch_register(keys, reader_of(part.value))
                keys.head.dot, keys.head.rank, keys.head.yields = change.dot, rank, rank != 0
                keys.head.overwritten = keys.head.overwritten if rank else change.dot.timestamp
        elif part.tag == PART_REPLACEMENT:
            status = _delta_replacement(keys, change, &part)
        if status >= 0 and part.tag in (PART_REGISTER, PART_EDIT):
            status = defeat_yielding(keys, &keys.head, overwritten, overwritten_at(&keys.head))
        if status < 0:
            return status


cdef int _note_renewed_key(Keyspace keys, Dot removal, Dot ttl, Ended* ended) noexcept nogil:
    """Before the removal of a key whose `ttl` has passed elsewhere: note its content if this store has a renewal."""
    cdef const Head* head = &keys.head
    if not keys.notes.wanted or dot_compare(head_ttl_dot(head), ttl) <= 0 or head_expired(head, keys.clock.now_ms()):
        return Status.OK
    ended[0] = Ended(head_kind(head), keys.notes.taken.size, head.sum.low, False)
    cdef Dot newest = newest_added(head)
    if head.has_register and not head.tombstone and dot_compare(head.dot, newest) > 0:
        newest = head.dot
    return note_whole(keys, RULE_EXPIRY, removal, newest) if ended.kind else Status.OK


cdef inline Row _row_of_total(const Change* change, const Part* part) noexcept nogil:
    cdef Row row
    memset(&row, 0, sizeof(Row))
    row.origin, row.counter = change.dot.origin, change.dot.timestamp
    row.total, row.fraction = part.total, part.fraction
    return row


cdef inline bint _spares_totals(const Part* part) noexcept nogil:
    """Whether the part's floors begin with an empty record; see `put_floor_list`."""
    return part.floor_count and load_u64(part.floors + 8) == 0 and load_u64(part.floors + 16) == 0


cdef int _join_floors(Row** rows, size_t* size, size_t* capacity, const Part* part) noexcept nogil:
    cdef int status = Status.OK
    cdef Row pair[2]
    cdef size_t i
    for i in range(part.floor_count):
        floor_at(part.floors, i, &pair[0])
        floor_at(part.floors, 0, &pair[1])
        status |= join_rows(rows, size, capacity, pair, 1 + _spares_totals(part))
    return status


cdef inline bint _element_yields(const Change* change, int kind) noexcept nogil:
    """Whether the write of a field, score or JSON value shows only without concurrent plain ones."""
    return change.stamp & STAMP_ORDERED != 0 and TRAITS[kind].counters


cdef int _fill_new_pack(Keyspace keys, const Change* change, const uint8_t* first, Reader* parts) noexcept nogil:
    """`fill_pack` with the parts from `first` on. 1: `parts` stands behind those that are merged; 0: none is."""
    cdef Reader r = Reader(first, parts.end, False)
    if is_defeated(&keys.head, change):
        return 0
    cdef int count = fill_pack(keys, change.dot, _element_yields(change, keys.head.pack.kind), &r)
    if count > 0:
        parts[0] = r
    return min(count, 1)


cdef bint _has_lifetime_part(Reader parts) noexcept nogil:
    cdef Part part
    while reader_left(&parts) and parts.at[0] != PART_LIFETIME:
        if part_next(&parts, &part) != 1:
            return False
    return reader_left(&parts) != 0


cdef inline int _surviving_roles(const Head* head, const Change* change) noexcept nogil:
    if 0 < change.basis < head.deleted.timestamp:
        return 0
    return ALL_ROLES & ~WRITTEN_ROLES if is_defeated(head, change) else ALL_ROLES


cdef Reader _prefetch_elements(Keyspace keys, Reader r) noexcept nogil:
    """Overlap the cache misses of merging the next parts. Returns where those end."""
    cdef Part part
    cdef int _i
    for _i in range(PREFETCHED_PARTS):
        if part_next(&r, &part) != 1:
            break
        if part.tag != PART_ELEMENT or element_key(&keys.element_key, keys.loaded_key(), part.kind, part.name) != 0:
            continue
        keys.lsm.prefetch(buffer_slice(&keys.element_key))
        if TRAITS[part.kind].scored and part.flags & ELEMENT_WRITE:
            if make_order_key(keys, score_of(part.value), part.name) == 0:
                keys.lsm.prefetch(buffer_slice(&keys.order.order_key))
    return r


cdef int _patch_register(Keyspace keys, Reader patches) noexcept nogil:
    """Patch the loaded key's value where it lies in the memtable: at the end of the stored head."""
    cdef Slice key = buffer_slice(&keys.key)
    cdef Slice stored
    cdef Patch patch
    cdef Entry* e
    cdef size_t start
    cdef int status = keys.lsm.find(key, hash64(key, keys.lsm.seed), 0, &e, &keys.pin, &stored)
    if status == 1 and e == NULL:
        status = keys.lsm.put(key, stored)
        e = memtable_find(keys.lsm.active, hash64(key, keys.lsm.seed), key)
    if status < 0:
        return status
    start = stored.size - keys.head.value.size
    while status >= 0 and patch_next(&patches, &patch):
        status = memtable_patch(keys.lsm.active, e, start + patch.offset, patch.bytes)
    keys.head.value = slice_of(entry_value(e).data + start, e.value_size - start)
    return status


cdef int _delta_replacement(Keyspace keys, const Change* change, const Part* part) noexcept nogil:
    cdef Replacement given = Replacement(change.dot, part.after)
    if is_defeated(&keys.head, change):
        given = Replacement(Dot(change.dot.origin, change.basis), change.basis)     # as if it had arrived first
    cdef Replacement loser = join_replacement(&keys.head, given)
    # The writer has deleted the replacement that it had seen. A delete can only leave field TTLs.
    return discard_writes(
        keys, loser, 1 << KIND_FIELD_TTL if dot_compare(loser.dot, part.over) == 0 else ELEMENT_KINDS, RULE_REPLACE
    )


cdef int _delta_element(Keyspace keys, const Change* change, const Part* part, const Seen* seen) noexcept nogil:
    cdef Row row
    cdef Collection* held
    cdef int status = Status.OK
    cdef Element* given = &keys.their_element
    cdef bint yields
    element_clear(given)
    if part.flags & ELEMENT_WRITE and not is_defeated(&keys.head, change):
        # A trace can leave others that it has seen, and must still sort after them.
        yields = _element_yields(change, part.kind) and not (<DataType>DATA_TYPES[part.kind]).is_trace(part.value)
        status = element_add_dot(given, change.dot, part.value, yields)
    if part.floor_count:
        status |= _join_floors(&given.rows, &given.row_count, &given.row_capacity, part)
    if part.flags & ELEMENT_TOTAL:
        row = _row_of_total(change, part)
        if is_defeated(&keys.head, change):
            reset_row(&row)
        status |= join_rows(&given.rows, &given.row_count, &given.row_capacity, &row, 1)
    if _spares_totals(part) and not (part.flags and is_defeated(&keys.head, change)):
        floor_at(part.floors, 0, &row)
        status |= add_total(&given.rows, &given.row_count, &given.row_capacity, &row)
    if status < 0:
        return status
    if part.flags and not TRAITS[part.kind].hidden:
        held = head_collection(&keys.head, part.kind)
        if held == NULL:
            return Status.ERR_MEMORY
        if dot_compare(change.dot, held.newest) > 0:
            held.newest = change.dot
    status = keys.load_element(part.kind, part.name)
    if status < 0:
        return status
    status = merge_element(keys, part.kind, status == 1, seen)
    if status == Status.OK and keys.element.size == 0:
        status = (<DataType>DATA_TYPES[part.kind]).after_removal(keys, part.name)
    return status


cdef int _merge_full(Keyspace keys, const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef Seen seen
    cdef Slice elements
    cdef Written held, came
    cdef Replacement loser
    cdef int status = part_next(&r, &part)
    cdef size_t i
    if status != 1 or part.tag != PART_HEAD:
        return Status.ERR_DECODE
    status = head_decode(&keys.theirs, part.value)
    if status < 0:
        return status
    _prepare_join(&keys.theirs)
    status = check_overridden_state(keys) or defeat_before_state(keys) or spell_out_context(keys)
    if status == Status.OK and not is_sweep_offered():
        status = reveal_sides(keys)
    if status < 0:
        return status
    elements = slice_of(r.at, reader_left(&r))
    for i in range(keys.theirs.size):
        # Whoever lets a state in has checked the drift. After a restart, too, what is written next must be newer.
        if keys.theirs.rows[i].context > keys.clock.last:
            keys.clock.last = keys.theirs.rows[i].context
    seen = Seen(keys.theirs.rows, keys.theirs.size, NULL, 0, False, Dot(0, 0))
    status = sweep_kinds(keys, ELEMENT_KINDS, &seen, &elements)
    if status < 0:
        return status
    loser = join_replacement(&keys.head, keys.theirs.replacement)
    # Unless both sides include the loser: then the winner's side has removed it, and so has the sweep.
    if loser.dot.timestamp > min(keys.key_context(loser.dot.origin), head_context(&keys.theirs, loser.dot.origin)):
        replace_ttl_entries(&keys.theirs, WRITTEN_ROLES, loser.dot, loser.after)
        status = discard_writes(keys, loser, ELEMENT_KINDS, RULE_REPLACE)
        if status < 0:
            return status
    held, came = written_in(&keys.head), written_in(&keys.theirs)
    status = join_head(&keys.head, &keys.theirs)
    if status >= 0 and keys.theirs.has_lost and dot_compare(keys.theirs.lost, held.dot) == 0:
        # The sender has resolved the conflict already. If an edit lost, it may never have had that value.
        status |= CONFLICT if dot_compare(keys.head.dot, came.dot) == 0 else 0
    return _note_lost(keys, &held, &came) if status >= 0 and status & CONFLICT else status


cdef int _note_lost(Keyspace keys, const Written* held, const Written* came) noexcept nogil:
    keys.conflicts_lww += 1
    return note_register(&keys.notes, buffer_slice(&keys.key), keys.clock.now_ms(), &keys.head, held, came)


cdef int _store_head(
    Keyspace keys, int kind_before, int64_t deadline_before, DigestKey place, Sum item, uint64_t created
) noexcept nogil:
    cdef int status
    cdef int kind = head_kind(&keys.head)
    cdef int64_t deadline
    cdef Slice value = keys.head.value
    keys.encoded.size = 0
    if value.size > INLINE_LIMIT:
        # It stands at the end of an encoded head, and needn't be copied to there first.
        keys.head.value.size = 0
    status = head_encode(&keys.head, &keys.encoded)
    keys.head.value.size = value.size
    if status < 0:
        return status
    if value.size > INLINE_LIMIT:
        status = keys.lsm.put_parts(buffer_slice(&keys.key), buffer_slice(&keys.encoded), value)
    else:
        status = keys.lsm.put(buffer_slice(&keys.key), buffer_slice(&keys.encoded))
    if status < 0 or keys.key.data[0] != SPACE_USER:
        return status
    cdef size_t leaf = keys.leaf_to_write(buffer_slice(&keys.key), place)
    cdef int live_change = <int>(kind != 0) - <int>(kind_before != 0)
    keys.replace_head(keys.loaded_key(), leaf, item, head_item(&keys.head, place), live_change)
    deadline = head_deadline(&keys.head)
    # Empty keys are indexed, too, so that their TTL is removed in the end. Release 0.1.0 left them out.
    if deadline != deadline_before or (deadline and kind and not kind_before):
        return _move_expiry(keys, deadline_before, deadline, head_partial_deadline(&keys.head), created)
    return Status.OK


cdef int _find_field_deadline(Keyspace keys) noexcept nogil:
    cdef int64_t earliest = 0
    keys.order.earliest_removed = False
    if head_count(&keys.head, KIND_FIELD_TTL):
        earliest = first_indexed(keys.lsm, keys.loaded_key(), keys.head.field_deadline)
    if earliest < 0:
        return <int>earliest
    keys.head.field_deadline = earliest
    return Status.OK


cdef int _move_expiry(Keyspace keys, int64_t before, int64_t after, int64_t other, uint64_t created) noexcept nogil:
    """A key is indexed under its own expiry time and under its parts' earliest. Equal times share one entry."""
    return index_expiry(keys, keys.loaded_key(), 0 if before == other else before, after, created)


cdef int index_expiry(Keyspace keys, Slice key, int64_t before, int64_t after, uint64_t created) noexcept nogil:
    cdef uint8_t stamp[8]
    cdef int status = Status.OK
    if before:
        status = put_expiry_key(&keys.expiry_key, before, key) or keys.lsm.remove(buffer_slice(&keys.expiry_key))
    if status >= 0 and after:
        store_u64(stamp, created)
        status = put_expiry_key(&keys.expiry_key, after, key)
        status = status or keys.lsm.put(buffer_slice(&keys.expiry_key), slice_of(stamp, 8 if created else 0))
        keys.next_deadline = min(keys.next_deadline, after)
        keys.first_deadline = min(keys.first_deadline, after)
    return status
