"""Archiving and restoring the runs of ended lifetimes; see sealed_runs.pxd."""

from libc.stdint cimport UINT64_MAX, int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.state cimport (
    ARCHIVED_RUN, EMPTY_TAG, KIND_HIDDEN, ROLE_RUN, ROLE_SEALED_RUN, ROLE_TTL, TAG_AT, Head, Row, TtlEntry,
    element_add_dot, element_clear,
)
from everwrite.crdt.ttl.entries cimport ADOPTED_SLOT, RESTORED_SLOT, add_ttl_entry, is_sealed, ttl_entry
from everwrite.crdt.ttl.lifetimes cimport has_value, is_same_life
from everwrite.keys.deltas cimport put_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.hidden_elements cimport next_hidden, place_of, put_place, seek_hidden
from everwrite.keys.ttl.hidden_removals cimport NAMED_REMOVALS_BYTES
from everwrite.keys.ttl.record_edits cimport RecordEdit, add_entry
from everwrite.storage.walk cimport Walk, walk_free
from everwrite.util.coding cimport Slice, buffer_slice, empty_slice, load_u64_big, put_u64_big, put_u8


cdef int put_archived_run(Keyspace keys, const TtlEntry* run, uint8_t flags) noexcept nogil:
    cdef uint64_t fields[4]
    cdef uint64_t field
    fields[:] = [run.life.origin, run.since, run.upto, <uint64_t>run.until]
    keys.encoded.size = 0
    cdef int status = put_place(&keys.encoded, ARCHIVED_RUN, Dot(run.dot.origin, run.life.timestamp))
    status = status or put_u8(&keys.encoded, <uint8_t>(EMPTY_TAG | run.role))
    for field in fields:
        status = status or put_u64_big(&keys.encoded, field)
    element_clear(&keys.element)
    status = status or element_add_dot(&keys.element, run.dot, empty_slice())
    return status or put_element(keys, KIND_HIDDEN, buffer_slice(&keys.encoded), flags, empty_slice(), 0, not flags)


cdef int _next_archived(Keyspace keys, Walk* walk, TtlEntry* run) noexcept nogil:
    """1, 0 at the end, or an error."""
    cdef Slice name
    cdef int status = next_hidden(keys, walk, ARCHIVED_RUN, &name)
    if status <= 0 or (status := walk_element(walk, keys.lsm, &keys.element)) < 0:
        return status
    cdef const uint8_t* fields = name.data + TAG_AT + 1
    cdef Dot life = Dot(load_u64_big(fields), place_of(name).timestamp)
    run[0] = ttl_entry(name.data[TAG_AT] ^ EMPTY_TAG, keys.element.dots[0].dot, life)
    run.since, run.upto, run.until = load_u64_big(fields + 8), load_u64_big(fields + 16), load_u64_big(fields + 24)
    run.slot = RESTORED_SLOT
    return 1


cdef inline uint64_t _last_write(const TtlEntry* run) noexcept nogil:
    return run.dot.timestamp if run.role == ROLE_RUN else run.upto


cdef inline bint _is_own_ended(const RecordEdit* edit, const TtlEntry* run, int role) noexcept nogil:
    if run.dot.origin != edit.dot.origin or run.deadline > edit.now_ms or run.is_replaced or run.slot >= RESTORED_SLOT:
        return False
    return run.role == role or (run.role == ROLE_SEALED_RUN and role == ROLE_RUN)


cdef bint _can_archive(const Head* head, const TtlEntry* run) noexcept nogil:
    """Runs that may cover the register or a live total stay in the head, so that a counter needs no elements."""
    cdef Row row
    for row in head.rows[: head.size]:
        if row.floor < row.counter and run.since <= row.counter <= _last_write(run):
            return False
    return run.life.origin != 0 and not (has_value(head) and run.since <= head.dot.timestamp <= _last_write(run))


cdef void seal_runs(Keyspace keys, RecordEdit* edit, int role) noexcept nogil:
    cdef Head* head = &keys.head
    cdef uint64_t first = UINT64_MAX, last = 0, settled = 0
    cdef bint has_work = False
    cdef TtlEntry archived
    cdef TtlEntry* run
    cdef size_t i
    # The writes of a lifetime that another store has found settled may have no run, so no seal spans them.
    for i in range(head.record.count):
        if head.record.entries[i].role == ROLE_TTL and head.record.entries[i].life.origin == 0:
            settled = max(settled, head.record.entries[i].life.timestamp)
    # The first and the last stay, so that nothing is archived while collection keeps up.
    for i in range(head.record.count):
        run = &head.record.entries[i]
        if _is_own_ended(edit, run, role) and run.since >= settled:
            first, last = min(first, run.since), max(last, run.since)
    for i in range(head.record.count if first < last else 0):
        run = &head.record.entries[i]
        has_work |= _is_own_ended(edit, run, role) and first < run.since < last and _can_archive(head, run)
    if not has_work:
        return
    cdef TtlEntry* sealed = add_entry(keys, edit, max(role, <int>ROLE_SEALED_RUN), Dot(0, 0), 0)
    sealed.since = UINT64_MAX
    for i in range(head.record.count):
        run = &head.record.entries[i]
        if _is_own_ended(edit, run, role) and first < run.since < last and (is_sealed(run) or _can_archive(head, run)):
            archived, run.is_replaced = run[0], True
            archived.role, archived.upto, archived.until = sealed.role, _last_write(run), run.deadline
            sealed.since, sealed.upto = min(sealed.since, run.since), max(sealed.upto, archived.upto)
            sealed.until = max(sealed.until, run.deadline)
            if run.has_content and not is_sealed(run):
                edit.status = edit.status or put_archived_run(keys, &archived, ELEMENT_WRITE)


cdef const TtlEntry* _seal_of(const Head* head, const TtlEntry* run) noexcept nogil:
    cdef const TtlEntry* entry
    cdef size_t i
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if is_sealed(entry) and entry.role == run.role and entry.dot.origin == run.dot.origin and not entry.is_replaced:
            if entry.since <= run.since and run.upto <= entry.upto:
                return entry
    return NULL


cdef int64_t _renewed_until(const Head* head, const TtlEntry* run, uint64_t* next_life) noexcept nogil:
    """The deadline of an archived run. `next_life` is lowered to the next lifetime that a TTL may name."""
    cdef int64_t until = run.until
    cdef const TtlEntry* ttl
    cdef size_t i
    for i in range(head.record.count):
        ttl = &head.record.entries[i]
        if ttl.role == ROLE_TTL and not ttl.is_replaced and ttl.life.timestamp >= run.life.timestamp:
            # The writer of a name without an origin had all older updates, and had removed their archived runs.
            if is_same_life(ttl.life, run.life) and (ttl.life.origin or ttl.life.timestamp < run.dot.timestamp):
                until = max(until, ttl.until)
            next_life[0] = min(next_life[0], ttl.life.timestamp if ttl.life.origin else 0)
    return until


cdef int restore_runs(Keyspace keys) noexcept nogil:
    cdef Head* head = &keys.head
    cdef const TtlEntry* sealed
    cdef uint64_t next_life
    cdef TtlEntry run
    cdef Walk walk
    cdef size_t i
    for i in range(head.record.count):
        head.record.entries[i].is_replaced |= head.record.entries[i].slot == RESTORED_SLOT
    cdef int status = keys.walk_elements(KIND_HIDDEN, &walk) or seek_hidden(&walk, ARCHIVED_RUN, Dot(0, 0))
    while status >= 0 and (status := _next_archived(keys, &walk, &run)) > 0:
        sealed = _seal_of(head, &run)
        next_life = 0 if sealed == NULL else sealed.upto
        if sealed == NULL or _renewed_until(head, &run, &next_life) > sealed.until:
            status = add_ttl_entry(&head.record, &run)
        elif next_life > run.life.timestamp:
            status = seek_hidden(&walk, ARCHIVED_RUN, Dot(run.dot.origin, next_life))
    walk_free(&walk, keys.lsm)
    return status


cdef int put_ended_runs(Keyspace keys, int64_t upto_ms) noexcept nogil:
    cdef size_t bytes_max = keys.delta.size + NAMED_REMOVALS_BYTES
    cdef const TtlEntry* sealed
    cdef uint64_t next_life = 0
    cdef TtlEntry run
    cdef Walk walk
    cdef int status = keys.walk_elements(KIND_HIDDEN, &walk) or seek_hidden(&walk, ARCHIVED_RUN, Dot(0, 0))
    while status >= 0 and (status := _next_archived(keys, &walk, &run)) > 0 and keys.delta.size <= bytes_max:
        sealed = _seal_of(&keys.head, &run)
        if sealed != NULL and sealed.until > upto_ms:
            status = seek_hidden(&walk, ARCHIVED_RUN, Dot(run.dot.origin, sealed.upto + 1))
        elif _renewed_until(&keys.head, &run, &next_life) <= upto_ms:
            status = put_archived_run(keys, &run, 0)
    walk_free(&walk, keys.lsm)
    return status


cdef void adopt_runs(Keyspace keys, RecordEdit* edit) noexcept nogil:
    cdef TtlEntry* claim
    cdef TtlEntry* run
    cdef size_t i
    for i in range(keys.head.record.count):
        run = &keys.head.record.entries[i]
        if run.slot == RESTORED_SLOT and not run.is_replaced and _seal_of(&keys.head, run) == NULL:
            claim = add_entry(keys, edit, ROLE_CLAIM, run.life, run.until)
            claim.since, claim.upto, run.is_replaced = run.since, run.upto, True
            claim.slot |= run.dot.origin >> 16 << 16 | ADOPTED_SLOT if run.role == ROLE_SEALED_RUN else 0
