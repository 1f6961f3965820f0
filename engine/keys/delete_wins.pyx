"""Stamping updates, and removing those that a winning delete has defeated; see delete_wins.pxd."""

from libc.stdint cimport UINT64_MAX, uint8_t, uint64_t
from libc.string cimport memmove

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, CHANGE_STAMPED, PART_COUNTER, PART_EDIT, PART_ELEMENT, PART_GUARD, PART_REGISTER,
    PART_REPLACEMENT, REGISTER_FOLD, REGISTER_TOMBSTONE, STAMP_ORDERED, STAMP_SUPERSEDES, STAMP_YIELDS, Change, Part,
    change_parse, dot_at, is_eviction, part_next, put_stamp,
)
from everwrite.crdt.clock cimport Dot, Vector, dot_compare, put_dot, vector_covers
from everwrite.crdt.release_0_6.ttl_writes cimport prune_ttl_writes
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    ELEMENT_KINDS, ROLE_RUN, SPACE_USER, YIELD_MARK, Head, Replacement, Row, head_context, head_expired,
    head_hides_writes, head_kind, head_row, reset_row, rows_find, total_count,
)
from everwrite.crdt.ttl.entries cimport ALL_ROLES, replace_ttl_entries
from everwrite.keys.conflicts cimport RULE_DELETE, note_defeated_register
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.replacements cimport discard_writes
from everwrite.keys.ttl.lifetime_writes cimport hides_expired_content, takes_new_basis
from everwrite.util.coding cimport Reader, Slice, buffer_reserve, buffer_slice, put_u8, reader_of, store_u64
from everwrite.util.status cimport Status

cdef enum:
    LEAST_STAMP_BYTES = 9   # a basis, and no delete

cdef enum Effect:
    ADDS = 1                # content
    OVERWRITES = 2          # it is a SET or a delete
    REPLACES = 4            # it is the record of a replacement
    REFILLS = 8             # a document's new root follows its tombstone
    FOLDS = 16              # it only repeats the value


cdef inline bint _has_unstable_delete(Keyspace keys) noexcept nogil:
    cdef Dot deleted = keys.head.deleted
    return deleted.timestamp != 0 and not vector_covers(keys.key_horizon(), deleted.origin, deleted.timestamp)


cdef inline bint _is_row_stable(Keyspace keys, const Row* row) noexcept nogil:
    return vector_covers(keys.key_horizon(), row.origin, row.context)


cdef void forget_stable_delete(Keyspace keys) noexcept nogil:
    cdef Dot deleted = keys.head.deleted
    if deleted.timestamp and vector_covers(keys.background(), deleted.origin, deleted.timestamp):
        keys.head.deleted = Dot(0, 0)


cdef bint stamps_writes(Keyspace keys) noexcept nogil:
    if keys.key.data[0] != SPACE_USER:
        return False
    # A row has one basis for all its updates, so stamping outlasts the policy until they are stable.
    cdef const Row* own = rows_find(keys.head.rows, keys.head.size, keys.own_origin)
    return (
        keys.delete_wins(keys.loaded_key())
        or keys.evictions_win(keys.loaded_key())
        or _has_unstable_delete(keys)
        or (own != NULL and 0 < own.basis < YIELD_MARK and not _is_row_stable(keys, own))
    )


cdef uint64_t stamp_basis(Keyspace keys, Slice entry_key, bint creates) noexcept nogil:
    cdef const Vector* horizon = keys.horizon.of_entry(entry_key)
    cdef uint64_t basis = 1
    cdef size_t i
    # Every member has reported after any stable update, so all older deletes have arrived, collected ones included.
    for i in range(horizon.size):
        basis = max(basis, horizon.dots[i].timestamp)
    # The basis floor: older deletes precede this store, or were collected by a replica that it has copied.
    return max(basis, keys.policies_since) if creates else basis


cdef uint64_t _seen_basis(Keyspace keys, uint8_t stamp) noexcept nogil:
    cdef uint64_t basis = 1
    cdef const Row* row
    cdef size_t i
    # A register is newer than any collected delete. Two homes then give its updates one rank, and the later one wins.
    if not (stamp & STAMP_ORDERED and keys.head.has_register):
        basis = stamp_basis(keys, buffer_slice(&keys.key), keys.head.size == 0)
    for i in range(keys.head.size):
        row = &keys.head.rows[i]
        # A later leader or home continues the order of the earlier ones.
        if row.origin == keys.own_origin or (stamp & STAMP_ORDERED and row.basis & YIELD_MARK):
            basis = max(basis, row.basis & ~YIELD_MARK)
        # A copied state has its source's horizon in its rows, which bound the floor for this key.
        basis = max(basis, min(keys.policies_since, row.basis & ~YIELD_MARK or row.context))
    if stamp & STAMP_ORDERED:
        basis = max(basis, keys.head.rank)
    return max(basis, overwritten_at(&keys.head) if stamp else keys.head.deleted.timestamp)


cdef int stamp_delta(Keyspace keys, Dot dot) noexcept nogil:
    cdef Dot deleted = keys.head.deleted
    cdef uint64_t basis = _seen_basis(keys, 0)
    # A takeover could void an uncommitted delete, and keep an unordered update that spreads it.
    if not _has_unstable_delete(keys) or (
        not keys.clock.ordering and keys.uncommitted.has(keys.placement, deleted, buffer_slice(&keys.key))
    ):
        deleted = Dot(0, 0)
    return put_stamp(&keys.delta, min(basis, dot.timestamp), deleted)


cdef int _effects_of(const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    while part_next(&r, &part) == 1:
        if part.tag == PART_REGISTER and part.flags == REGISTER_TOMBSTONE:
            # The tombstone of a replacement belongs to the updates before it, and must not defeat them.
            if part_next(&r, &part) == 1 and part.tag == PART_REPLACEMENT:
                return REPLACES
            return OVERWRITES | (REFILLS if part.tag == PART_ELEMENT and part.flags else 0)
        if part.tag == PART_REGISTER and part.flags == REGISTER_FOLD:
            return FOLDS
        if part.tag == PART_EDIT or (part.tag == PART_REGISTER and part.flags == 0):
            return OVERWRITES | ADDS
        if part.tag == PART_COUNTER or (part.tag == PART_ELEMENT and part.flags and not TRAITS[part.kind].hidden):
            return ADDS
    return 0


cdef bint _has_had_ttl(const Head* head) noexcept nogil:
    cdef size_t i
    for i in range(head.record.count):
        if head.record.entries[i].role < ROLE_RUN:
            return True
    return head.has_expiry


cdef bint _may_meet_late_release(Keyspace keys) noexcept nogil:
    """Whether the absent key may be a lock whose earlier holder's DEL has yet to arrive.

    Only a TTL frees a lock before its release arrives, and a plain SET takes no lock.
    """
    cdef const Head* head = &keys.head
    cdef size_t i
    if not _has_had_ttl(head) or (head.has_register and not (head.tombstone or head.yields)):
        return False
    if keys.atomic and head.yields and head.tombstone and head.dot.origin == keys.own_origin:
        if head.dot.timestamp > keys.counts.timestamp:
            return False
    for i in range(head.size):
        if not _is_row_stable(keys, &head.rows[i]):
            return True
    return head_kind(head) != 0


cdef int stamp_yielding(Keyspace keys, bint restores) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef const Row* own = rows_find(head.rows, head.size, keys.own_origin)
    cdef Change change
    change_parse(buffer_slice(&keys.delta), &change)
    if change.flags or change.stamp > CHANGE_STAMPED or change.key.data[0] != SPACE_USER:
        return Status.OK
    if _is_winning_delete(&change):
        return Status.OK
    cdef int effects = _effects_of(&change) & ~FOLDS
    cdef bint creates = effects & ADDS and (not head_kind(head) or head_expired(head, keys.clock.now_ms()))
    cdef uint8_t stamp = STAMP_SUPERSEDES if has_yielded(head, own) else 0
    # A winning delete could remove a plain write that has already defeated this one at some replicas.
    cdef bint deletes_win = _has_unstable_delete(keys)
    # The removal of a sketch has to defeat concurrent adds, so it never yields.
    cdef bint sketch = has_shared_sketch(keys) and not creates, is_plain = sketch and effects & OVERWRITES
    # A row has one basis, which must still let a late delete defeat the writes that a creation only hides.
    cdef bint keeps_hidden = hides_expired_content(keys) or (head_hides_writes(head) and not takes_new_basis(keys))
    cdef bint ends_writes = effects & OVERWRITES or (creates and not keeps_hidden)
    cdef bint continues = not (stamp or ends_writes) and own != NULL and (
        own.basis & YIELD_MARK and not _is_row_stable(keys, own)
    )
    # A new basis would shield this origin's replacement from a winning delete, but only where that arrives late.
    cdef bint keeps_basis = (
        sketch and own != NULL and 0 < own.basis < overwritten_at(head) and not _is_row_stable(keys, own)
        and keys.delete_wins(keys.loaded_key())
    )
    if effects and (restores or keys.yields_in(keys.loaded_key())) and not (deletes_win or is_plain):
        stamp |= STAMP_YIELDS | STAMP_ORDERED
    elif continues or (sketch and effects == ADDS and not (keys.is_serial or keeps_basis)):
        stamp |= STAMP_YIELDS
    if stamp & STAMP_YIELDS:
        # Another home's basis would shield this origin's earlier updates only where a late delete has yet to arrive.
        change.basis = min(_seen_basis(keys, STAMP_YIELDS if continues else stamp), change.dot.timestamp)
        if creates and not (restores or continues) and _may_meet_late_release(keys):
            change.basis = change.dot.timestamp
    return _restamp_delta(keys, &change, stamp) if stamp else Status.OK


cdef int _restamp_delta(Keyspace keys, const Change* change, uint8_t flags) noexcept nogil:
    cdef size_t at = change.key.data + change.key.size - keys.delta.data
    if not change.stamp:
        if buffer_reserve(&keys.delta, LEAST_STAMP_BYTES) < 0:
            return Status.ERR_MEMORY
        memmove(keys.delta.data + at + LEAST_STAMP_BYTES, keys.delta.data + at, change.parts.size)
        keys.delta.data[at + LEAST_STAMP_BYTES - 1] = 0
        keys.delta.size += LEAST_STAMP_BYTES
        keys.large_at += LEAST_STAMP_BYTES
    keys.delta.data[0] = CHANGE_STAMPED | flags
    store_u64(keys.delta.data + at, change.basis)
    return Status.OK


cdef int guard_overwrite(Keyspace keys) noexcept nogil:
    cdef Dot dot = keys.head.dot
    cdef Change change
    if vector_covers(keys.key_horizon(), dot.origin, dot.timestamp) or keys.key.data[0] != SPACE_USER:
        return Status.OK
    change_parse(buffer_slice(&keys.delta), &change)
    cdef int effects = _effects_of(&change)
    cdef bint adds = effects in (ADDS, FOLDS) or (effects & REFILLS and keys.absent)
    if not (adds and may_yield(keys) and keys.includes(dot.origin, dot.timestamp)):
        return Status.OK
    return put_u8(&keys.delta, PART_GUARD) or put_u8(&keys.delta, 1) or put_dot(&keys.delta, dot)


cdef inline bint _journals_losers(Keyspace keys) noexcept nogil:
    return keys.delete_wins(keys.loaded_key()) or keys.evictions_win(keys.loaded_key())


cdef int _defeat_origin(Keyspace keys, Head* head, Row* row, Dot winner, bint journals) noexcept nogil:
    cdef int status = Status.OK
    if head.has_register and head.dot.origin == row.origin:
        if journals and not head.tombstone and _journals_losers(keys):
            status = note_defeated_register(keys, head, winner)
        head.has_register = head.tombstone = False
        head.dot, head.rank, head.yields, head.overwritten, head.value.size = Dot(0, 0), 0, False, 0, 0
    if head.replacement.dot.origin == row.origin:
        head.replacement.dot = Dot(0, 0)
    replace_ttl_entries(head, ALL_ROLES, Dot(row.origin, UINT64_MAX))
    return status or prune_ttl_writes(head, Dot(row.origin, UINT64_MAX)) or _defeat_updates(keys, head, row)


cdef void _demote_replacement(Head* head, const Row* row) noexcept nogil:
    """Empty a yielding origin's replacement. It still displaces those up to its basis, as it has at some replicas."""
    cdef uint64_t basis = row.basis & ~YIELD_MARK
    if row.basis & YIELD_MARK and head.replacement.dot.origin == row.origin and basis < head.replacement.dot.timestamp:
        head.replacement = Replacement(Dot(row.origin, basis), basis)


cdef inline void _reset_totals(Head* head, Row* row) noexcept nogil:
    cdef size_t i
    for i in range(total_count(row, head.rows + head.size)):
        reset_row(&row[i])


cdef int _defeat_updates(Keyspace keys, Head* head, Row* row) noexcept nogil:
    """All but the register and the TTL. A TTL may have displaced another at only some replicas, so it never yields."""
    _demote_replacement(head, row)
    _reset_totals(head, row)
    return Status.ERR_MEMORY if put_dot(&keys.defeated, Dot(row.origin, row.context)) else Status.OK


cdef int defeat_yielding(Keyspace keys, Head* head, uint64_t before, uint64_t after) noexcept nogil:
    cdef int status = Status.OK
    cdef size_t i
    for i in range(head.size):
        if YIELD_MARK | before <= head.rows[i].basis < YIELD_MARK | after:
            status = status or _defeat_updates(keys, head, &head.rows[i])
    return status


cdef int _raise_deleted(Keyspace keys, Head* head, Dot deleted, bint journals) noexcept nogil:
    cdef int status = Status.OK
    cdef size_t i
    if dot_compare(deleted, head.deleted) <= 0 or vector_covers(keys.background(), deleted.origin, deleted.timestamp):
        return Status.OK
    for i in range(head.size):
        if head.rows[i].basis and head.deleted.timestamp <= head.rows[i].basis & ~YIELD_MARK < deleted.timestamp:
            status = status or _defeat_origin(keys, head, &head.rows[i], deleted, journals)
    head.deleted = deleted
    return status


cdef inline bint _is_winning_delete(const Change* change) noexcept nogil:
    return dot_compare(change.deleted, change.dot) == 0


cdef bint _missed_register(const Head* head, const Change* change) noexcept nogil:
    """Whether the delete that a change makes or names is known not to have seen the register's write."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    if is_eviction(change):
        part_next(&r, &part)    # its mark
    if _is_winning_delete(change) and part_next(&r, &part) == 1 and part.tag == PART_REGISTER:
        return dot_compare(head.dot, part.over) > 0
    return dot_compare(head.dot, change.deleted) > 0


cdef int defeat_before_delta(Keyspace keys, const Change* change) noexcept nogil:
    cdef Head* head = &keys.head
    cdef Row* row = <Row*>rows_find(head.rows, head.size, change.dot.origin)
    cdef int status = _raise_deleted(keys, head, change.deleted, _missed_register(head, change))
    cdef bint defeated = is_defeated(head, change)
    if defeated:
        keys.defeated_upto = max(keys.defeated_upto, change.dot.timestamp)
    if status or row == NULL or 0 < row.basis & ~YIELD_MARK < head.deleted.timestamp:
        return status
    # Its earlier updates may not be stamped, but they cannot have seen the delete either.
    if 0 < change.basis < head.deleted.timestamp:
        return _defeat_origin(keys, head, row, head.deleted, False)
    if (defeated or change.stamp & STAMP_SUPERSEDES) and not has_yielded(head, row):
        return _defeat_updates(keys, head, row)
    return Status.OK


cdef int defeat_before_state(Keyspace keys) noexcept nogil:
    cdef Head* mine = &keys.head
    cdef Head* theirs = &keys.theirs
    cdef bint missed = (
        dot_compare(mine.dot, theirs.deleted) > 0 or head_context(theirs, mine.dot.origin) < mine.dot.timestamp
    )
    return (
        _raise_deleted(keys, mine, theirs.deleted, missed) or _raise_deleted(keys, theirs, mine.deleted, False)
        or defeat_yielding(keys, mine, overwritten_at(mine), overwritten_at(theirs))
        or defeat_yielding(keys, theirs, overwritten_at(theirs), overwritten_at(mine))
    )


cdef int defeat_after(Keyspace keys, const Change* change) noexcept nogil:
    cdef bint is_state = change.flags & CHANGE_FULL_STATE, wanted = keys.notes.wanted
    cdef int status = Status.OK
    cdef Row* row
    cdef size_t i
    if keys.defeated.size:
        # An update that has overtaken the delete also removes the writes that the delete had seen.
        if change.basis and not _is_winning_delete(change) or change.stamp & STAMP_SUPERSEDES:
            keys.notes.wanted = False
        elif not (has_yielding_rows(&keys.head) or _journals_losers(keys)):
            keys.notes.wanted = False
        for i in range(keys.defeated.size // sizeof(Dot)):
            if status >= 0:
                status = discard_writes(keys, Replacement(dot_at(keys.defeated.data, i), 0), ELEMENT_KINDS, RULE_DELETE)
        keys.notes.wanted, keys.defeated.size = wanted, 0
    if is_state or change.parts.size == 0:
        return status   # a blanked change has lost its stamp, too
    row = head_row(&keys.head, change.dot.origin)
    if row == NULL:
        return Status.ERR_MEMORY
    # Under its new basis, no late replacement could defeat the origin any more.
    if (not change.stamp & STAMP_YIELDS or change.basis == change.dot.timestamp) and dot_compare(
        keys.head.replacement.dot, change.dot
    ):
        _demote_replacement(&keys.head, row)
    row.basis = change.basis | (YIELD_MARK if change.stamp & STAMP_YIELDS else 0)
    if is_defeated(&keys.head, change):
        _reset_totals(&keys.head, row)
    return status
