"""Comparing changes with claims; see race_checks.pxd."""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport (
    ELEMENT_TOTAL, ELEMENT_WRITE, PART_COUNTER, PART_EDIT, PART_ELEMENT, PART_REGISTER, REGISTER_EXPIRED, REGISTER_FOLD,
    REGISTER_TOMBSTONE, Change, Part, is_eviction, part_next,
)
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport KIND_BITS, KIND_FIELD_TTL, KIND_JSON, KIND_STREAM, head_count, head_expired, head_kind
from everwrite.crdt.stream_format cimport STREAM_ENTRY, STREAM_PENDING, StreamId, id_less, load_id, stream_id
from everwrite.keys.claims cimport (
    CLAIM_ABSENT, CLAIM_ID, CLAIM_NX, CLAIM_POP, CLAIM_PRESENT, CLAIM_TAIL, CLAIM_TAIL_SEQUENCE, CLAIM_TAKE,
    CLAIM_UPDATE, element_cell, key_cell,
)
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Reader, Slice, load_u64, reader_of, slice_of

cdef enum:
    # The kinds of claims that an effect contradicts.
    BY_ADDITION = 1 << CLAIM_ABSENT | 1 << CLAIM_UPDATE
    BY_INCREMENT = BY_ADDITION | 1 << CLAIM_ID
    BY_OVERWRITE = BY_ADDITION | 1 << CLAIM_TAKE
    BY_REMOVAL = 1 << CLAIM_UPDATE | 1 << CLAIM_TAKE | 1 << CLAIM_PRESENT


cdef void check_races(Keyspace keys, const Change* change) noexcept nogil:
    if change.dot.origin == keys.own_origin:
        if keys.claims.of_elements or keys.claims.counts_ttl_changes:
            _claim_own_parts(keys, change)
    elif change.dot.timestamp <= keys.claims.newest or head_count(&keys.head, KIND_STREAM):
        if not is_eviction(change):
            _check_foreign_parts(keys, change)


cdef inline bint _changes_value(const Part* part) noexcept nogil:
    """Clears and floors do not count: they accompany another part, or remove what has expired."""
    if part.tag == PART_ELEMENT:
        if part.kind == KIND_JSON and part.flags & ELEMENT_WRITE and part.value.size:
            return part.value.data[part.value.size - 1] not in b"{["    # a trace of an edit further down
        return part.kind != KIND_FIELD_TTL and (part.flags != 0 or part.dot_count != 0)
    if part.tag == PART_REGISTER:
        return not part.flags & (REGISTER_EXPIRED | REGISTER_FOLD)
    return part.tag == PART_COUNTER or part.tag == PART_EDIT


cdef inline bint _is_delivery(const Part* part) noexcept nogil:
    return part.kind == KIND_STREAM and part.flags != 0 and part.name.data[0] == STREAM_PENDING


cdef uint64_t _cell_of(uint64_t key, const Part* part) noexcept nogil:
    if part.tag != PART_ELEMENT:
        return key
    if part.kind == KIND_BITS and part.flags & ELEMENT_WRITE:
        key ^= load_u64(part.value.data)    # the mask, since one word has several fields
    return element_cell(key, part.name)


cdef void _claim_own_parts(Keyspace keys, const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef uint64_t cell = key_cell(keys.loaded_key())
    cdef bint changed = False
    cdef Part part
    while part_next(&r, &part) == 1:
        if not _changes_value(&part):
            continue
        changed = True
        if keys.claims.of_elements and (part.tag != PART_ELEMENT or part.kind != KIND_STREAM or _is_delivery(&part)):
            keys.claims.put(keys.claims.of_elements, _cell_of(cell, &part), change.dot.timestamp)
    keys.claims.ttl_changes += not changed


cdef void _check_foreign_parts(Keyspace keys, const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Slice key = keys.loaded_key()
    cdef uint64_t cell = key_cell(key)
    cdef int of_key = 0, found = 0
    cdef Part part
    while part_next(&r, &part) == 1:
        if not _changes_value(&part):
            continue
        if part.tag == PART_ELEMENT:
            of_key |= BY_ADDITION if part.flags else 1 << CLAIM_UPDATE
            found = _check_element(keys, cell, &part, change.dot) or found
        elif part.tag == PART_COUNTER:
            of_key |= BY_INCREMENT
        elif part.tag == PART_REGISTER and part.flags & REGISTER_TOMBSTONE:
            # A delete that has ended the key counts as the later command.
            of_key |= 1 << CLAIM_TAKE | (head_kind(&keys.head) != 0) << CLAIM_PRESENT
        else:
            of_key |= BY_OVERWRITE
    _report_race(keys, _missed_by(keys, cell, of_key, change.dot) or found, key, change.dot)


cdef int _check_element(Keyspace keys, uint64_t key, const Part* part, Dot write) noexcept nogil:
    """The kind of the race that an element's part is in, or 0."""
    cdef int found, kinds = BY_REMOVAL
    if part.kind == KIND_STREAM:
        if part.flags and part.name.data[0] == STREAM_ENTRY:
            return _check_tail(keys, key, load_id(part.name.data + 1))
        kinds = _is_delivery(part) << CLAIM_POP
    elif part.flags:
        kinds = BY_INCREMENT if part.flags & ELEMENT_TOTAL else BY_ADDITION
    found = _missed_by(keys, _cell_of(key, part), kinds, write)
    # No policy lets the removal of one element win.
    return <int>CLAIM_UPDATE if found == CLAIM_PRESENT else found


cdef int _check_tail(Keyspace keys, uint64_t key, StreamId entry) noexcept nogil:
    if id_less(stream_id(keys.claims.get(CLAIM_TAIL, key), keys.claims.get(CLAIM_TAIL_SEQUENCE, key)), entry):
        return 0
    return CLAIM_TAIL


cdef int _missed_by(Keyspace keys, uint64_t cell, int kinds, Dot write) noexcept nogil:
    """End the claims of these kinds that have missed a write. Returns the first kind, or 0."""
    cdef int kind, found = 0
    for kind in range(<int>CLAIM_POP, <int>CLAIM_TAIL):
        # Two stores can issue the same timestamp.
        if kinds >> kind & 1 and keys.claims.get(kind, cell) >= write.timestamp:
            keys.claims.put(kind, cell, 0)
            found = found or kind
    return found


cdef inline void _report_race(Keyspace keys, int kind, Slice key, Dot write) noexcept nogil:
    if kind:
        keys.claims.report(kind, key, write.origin)


cdef void _check_overwrite(Keyspace keys, Slice key, Dot write) noexcept nogil:
    if write.timestamp <= keys.claims.newest:
        _report_race(keys, _missed_by(keys, key_cell(key), BY_OVERWRITE, write), key, write)


cdef void check_plain_races(Keyspace keys, const Change* change) noexcept nogil:
    _check_overwrite(keys, slice_of(change.key.data + 1, change.key.size - 1), change.dot)


cdef void check_state_races(Keyspace keys) noexcept nogil:
    cdef Dot write = keys.theirs.dot
    if keys.theirs.has_register and not keys.theirs.tombstone and not keys.includes(write.origin, write.timestamp):
        _check_overwrite(keys, keys.loaded_key(), write)
    # The sender may have resolved the conflict already.
    write = keys.theirs.lost
    if keys.theirs.has_lost and not keys.includes(write.origin, write.timestamp):
        _check_overwrite(keys, keys.loaded_key(), write)


cdef void check_pop_race(Keyspace keys, Dot removal, Dot removed) noexcept nogil:
    """It is a race if this store has popped since the element's write."""
    cdef Slice key = keys.loaded_key()
    if removal.origin != keys.own_origin and keys.claims.get(CLAIM_POP, key_cell(key)) > removed.timestamp:
        keys.claims.report(CLAIM_POP, key, removal.origin)


cdef void check_nx_race(Keyspace keys, Dot write, Dot over) noexcept nogil:
    """It is a race if this store has won the key since `over`."""
    cdef uint64_t won = keys.claims.get(CLAIM_NX, key_cell(keys.loaded_key()))
    if won <= over.timestamp or not keys.head.has_register:
        return
    # Without `over`, the writer may instead have seen the key end, and have collected it. That takes over a second.
    if over.timestamp or write.timestamp < won + (<uint64_t>1000 << 16) or not (
        keys.head.tombstone or head_expired(&keys.head, keys.clock.now_ms())
    ):
        keys.claims.report(CLAIM_NX, keys.loaded_key(), write.origin)
        keys.claims.add(CLAIM_NX, keys.loaded_key(), 0)
