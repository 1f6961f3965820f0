"""Stamping updates, and removing those that a winning delete has defeated; see delete_wins.pxd."""

from libc.stdint cimport UINT64_MAX, uint64_t

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, PART_REGISTER, Change, Part, dot_at, is_eviction, part_next, put_dot, put_stamp,
)
from everwrite.crdt.clock cimport Dot, Vector, dot_compare, vector_covers
from everwrite.crdt.state cimport (
    ELEMENT_KINDS, KIND_BLOOM, KIND_HYPERLOGLOG, SPACE_USER, Head, Replacement, Row, head_context, head_count,
    head_find, head_row, reset_row, rows_find,
)
from everwrite.crdt.ttl.ttl_writes cimport prune_ttl_writes
from everwrite.keys.conflicts cimport RULE_DELETE, note_defeated_register
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.replacements cimport discard_writes
from everwrite.util.coding cimport Reader, Slice, buffer_slice, reader_of
from everwrite.util.status cimport Status


cdef inline bint _has_unstable_delete(Keyspace keys) noexcept nogil:
    cdef Dot deleted = keys.head.deleted
    return deleted.timestamp != 0 and not vector_covers(keys.key_horizon(), deleted.origin, deleted.timestamp)


cdef void forget_stable_delete(Keyspace keys) noexcept nogil:
    cdef Dot deleted = keys.head.deleted
    if deleted.timestamp and vector_covers(keys.background(), deleted.origin, deleted.timestamp):
        keys.head.deleted = Dot(0, 0)


cdef bint has_shared_sketch(Keyspace keys) noexcept nogil:
    if not keys.head.collection_count or not keys.is_shared(keys.loaded_key()):
        return False
    return head_count(&keys.head, KIND_HYPERLOGLOG) != 0 or head_count(&keys.head, KIND_BLOOM) != 0


cdef bint stamps_writes(Keyspace keys) noexcept nogil:
    if keys.key.data[0] != SPACE_USER:
        return False
    # A row has one basis for all its updates, so stamping outlasts the policy until they are stable.
    cdef const Row* own = rows_find(keys.head.rows, keys.head.size, keys.own_origin)
    return (
        keys.delete_wins(keys.loaded_key())
        or keys.evictions_win(keys.loaded_key())
        or has_shared_sketch(keys)
        or _has_unstable_delete(keys)
        or (own != NULL and own.basis != 0 and not vector_covers(keys.key_horizon(), own.origin, own.context))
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


cdef int stamp_delta(Keyspace keys, Dot dot) noexcept nogil:
    cdef Dot deleted = keys.head.deleted
    cdef uint64_t basis = max(deleted.timestamp, stamp_basis(keys, buffer_slice(&keys.key), keys.head.size == 0))
    cdef const Row* own = rows_find(keys.head.rows, keys.head.size, keys.own_origin)
    cdef size_t i
    if own != NULL:
        basis = max(basis, own.basis)
    # A copied state has its source's horizon in its rows, which bound the floor for this key.
    for i in range(keys.head.size):
        basis = max(basis, min(keys.policies_since, keys.head.rows[i].basis or keys.head.rows[i].context))
    # A takeover could void an uncommitted delete, and keep an unordered update that spreads it.
    if not _has_unstable_delete(keys) or (
        not keys.clock.ordering and keys.uncommitted.has(keys.placement, deleted, buffer_slice(&keys.key))
    ):
        deleted = Dot(0, 0)
    return put_stamp(&keys.delta, min(basis, dot.timestamp), deleted)


cdef inline bint _journals_losers(Keyspace keys) noexcept nogil:
    if head_find(&keys.head, KIND_HYPERLOGLOG) != NULL or head_find(&keys.head, KIND_BLOOM) != NULL:
        return True
    return keys.delete_wins(keys.loaded_key()) or keys.evictions_win(keys.loaded_key())


cdef int _defeat_origin(Keyspace keys, Head* head, Row* row, Dot winner, bint journals) noexcept nogil:
    cdef int status = Status.OK
    if head.has_register and head.dot.origin == row.origin:
        if journals and not head.tombstone and _journals_losers(keys):
            status = note_defeated_register(keys, head, winner)
        head.has_register = head.tombstone = False
        head.dot, head.rank, head.value.size = Dot(0, 0), 0, 0
    status = status or prune_ttl_writes(head, Dot(row.origin, UINT64_MAX))
    if head.replacement.dot.origin == row.origin:
        head.replacement.dot = Dot(0, 0)
    reset_row(row)
    return Status.ERR_MEMORY if put_dot(&keys.defeated, Dot(row.origin, row.context)) else status


cdef int _raise_deleted(Keyspace keys, Head* head, Dot deleted, bint journals) noexcept nogil:
    cdef int status = Status.OK
    cdef size_t i
    if dot_compare(deleted, head.deleted) <= 0 or vector_covers(keys.background(), deleted.origin, deleted.timestamp):
        return Status.OK
    for i in range(head.size):
        if head.rows[i].basis and head.deleted.timestamp <= head.rows[i].basis < deleted.timestamp:
            status = status or _defeat_origin(keys, head, &head.rows[i], deleted, journals)
    head.deleted, head.has_lifetimes = deleted, False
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
    if not is_defeated(head, change):
        return _raise_deleted(keys, head, change.deleted, _missed_register(head, change))
    if row != NULL and not 0 < row.basis < head.deleted.timestamp:
        # Its earlier updates were not stamped, but they cannot have seen the delete either.
        return _defeat_origin(keys, head, row, head.deleted, False)
    return Status.OK


cdef int defeat_before_state(Keyspace keys) noexcept nogil:
    cdef Head* mine = &keys.head
    cdef Head* theirs = &keys.theirs
    cdef bint missed = (
        dot_compare(mine.dot, theirs.deleted) > 0 or head_context(theirs, mine.dot.origin) < mine.dot.timestamp
    )
    return _raise_deleted(keys, mine, theirs.deleted, missed) or _raise_deleted(keys, theirs, mine.deleted, False)


cdef int defeat_after(Keyspace keys, const Change* change) noexcept nogil:
    cdef bint is_state = change.flags & CHANGE_FULL_STATE, wanted = keys.notes.wanted
    cdef int status = Status.OK
    cdef Row* row
    cdef size_t i
    if keys.defeated.size:
        # An update that has overtaken the delete also removes the writes that the delete had seen.
        keys.notes.wanted = wanted and (is_state or _is_winning_delete(change)) and _journals_losers(keys)
        for i in range(keys.defeated.size // sizeof(Dot)):
            if status >= 0:
                status = discard_writes(keys, Replacement(dot_at(keys.defeated.data, i), 0), ELEMENT_KINDS, RULE_DELETE)
        keys.notes.wanted, keys.defeated.size = wanted, 0
    if is_state or change.parts.size == 0:
        return status   # a blanked change has lost its stamp, too
    row = head_row(&keys.head, change.dot.origin)
    if row == NULL:
        return Status.ERR_MEMORY
    row.basis = change.basis
    if is_defeated(&keys.head, change):
        reset_row(row)
    return status
