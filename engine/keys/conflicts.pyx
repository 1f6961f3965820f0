"""Notes of conflicts: made by joins, without the GIL, and read by discarded.pyx.

A note: the key (varint length, bytes), the rule and the kind that lost (1 byte each), Unix ms (8 bytes), the dots of
the winner and of the loser (16 each), the loser's expiry time (8 bytes; 0: none), which of them deleted the key (1
byte: 1 the winner, 2 the loser; 4: the loser's value was too large), and their values (varint length and bytes each),
the winner's first. The value of another kind than a string is its content: see `elements.kind_content`.
"""

from libc.stdint cimport int64_t, uint8_t

from everwrite.crdt.change cimport CHANGE_FULL_STATE, PART_ELEMENT, PART_EXPIRY, PART_REGISTER, Change, Part, part_next
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS, is_type_kind
from everwrite.crdt.state cimport (
    KIND_BITS, KIND_BOUNDED, KIND_STRING, SPACE_USER, Head, head_context, head_count, head_deadline, head_find,
    head_kind, head_string_live, rows_sum, wide_t,
)
from everwrite.crdt.ttl.lifetimes cimport deadline_of_writes
from everwrite.keys.data_type cimport DataType
from everwrite.keys.elements cimport kind_content, put_written
from everwrite.keys.keyspace cimport Keyspace, Notes
from everwrite.types.strings.bit_writes cimport show_with_bits
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, get_u8, load_u64, put_slice, put_u8,
    put_u64, reader_left, reader_of, slice_of, store_u64,
)
from everwrite.util.status cimport Status


cdef int _note(
    Notes* notes, Slice entry, int rule, int kind, int64_t now_ms, const Written* winner, const Written* loser,
    bint cut=False,
) noexcept nogil:
    cdef int failed
    if not notes.wanted or entry.data[0] != SPACE_USER:
        return Status.OK
    if notes.taken.size > NOTES_BYTES_MAX:
        notes.left_out += 1
        return Status.OK
    failed = put_slice(&notes.taken, slice_of(entry.data + 1, entry.size - 1))
    failed |= put_u8(&notes.taken, <unsigned char>rule)
    failed |= put_u8(&notes.taken, <unsigned char>kind) | put_u64(&notes.taken, <unsigned long long>now_ms)
    failed |= put_u64(&notes.taken, winner.dot.origin) | put_u64(&notes.taken, winner.dot.timestamp)
    failed |= put_u64(&notes.taken, loser.dot.origin) | put_u64(&notes.taken, loser.dot.timestamp)
    failed |= put_u64(&notes.taken, 0)      # see `note_expiry_times`
    failed |= put_u8(&notes.taken, <unsigned char>((winner.deleted != 0) + 2 * (loser.deleted != 0) + 4 * cut))
    failed |= put_slice(&notes.taken, winner.value) | put_slice(&notes.taken, loser.value)
    return Status.ERR_MEMORY if failed else Status.OK


cdef int64_t _expiry_after(const Change* delta, int64_t held_ms) noexcept nogil:
    """The expiry time that a delta would give the key if it won."""
    cdef Reader r = reader_of(delta.parts)
    cdef Part part
    cdef bint clears = False
    while part_next(&r, &part) == 1:
        if part.tag == PART_EXPIRY:
            return part.deadline
        # The tombstone before a document's new root keeps the TTL.
        clears = part.tag == PART_REGISTER or (clears and not (part.tag == PART_ELEMENT and part.flags))
    return 0 if clears else held_ms


cdef void note_expiry_times(Keyspace keys, size_t start, const Change* change, int64_t held_ms) noexcept nogil:
    cdef Reader r = reader_of(slice_of(keys.notes.taken.data + start, keys.notes.taken.size - start))
    cdef bint arrived, is_state = change.flags & CHANGE_FULL_STATE
    cdef int64_t kept_ms = 0 if keys.head.lifetime.has_content and not head_deadline(&keys.head) else held_ms
    kept_ms = deadline_of_writes(&keys.head, change.dot.origin, True, kept_ms)
    cdef int64_t arrived_ms = head_deadline(&keys.theirs) if is_state else _expiry_after(change, kept_ms)
    cdef Dot loser
    cdef int rule
    while reader_left(&r):
        get_slice(&r)
        rule = get_u8(&r)
        r.at += 1 + 8 + sizeof(Dot)     # the kind, the time and the winner
        loser = Dot(load_u64(r.at), load_u64(r.at + 8))
        arrived = loser.origin == change.dot.origin and rule != RULE_EXPIRY
        if is_state and not (keys.theirs.has_lost and dot_compare(keys.theirs.lost, loser) == 0):
            arrived = head_context(&keys.theirs, loser.origin) >= loser.timestamp
        store_u64(<uint8_t*>r.at + sizeof(Dot), arrived_ms if arrived else held_ms)
        r.at += sizeof(Dot) + 8
        get_u8(&r)
        get_slice(&r)
        get_slice(&r)


cdef int note_register(
    Notes* notes, Slice entry, int64_t now_ms, const Head* head, const Written* one, const Written* other
) noexcept nogil:
    cdef bint first = dot_compare(head.dot, one.dot) == 0
    if one.deleted and other.deleted:
        return Status.OK
    return _note(notes, entry, RULE_LWW, KIND_STRING, now_ms, one if first else other, other if first else one)


cdef int note_kinds(Notes* notes, Keyspace keys, int64_t now_ms, const Change* change, bint known) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef Slice entry = buffer_slice(&keys.key)
    cdef Buffer content
    cdef int shown = head_kind(head)
    cdef int status = Status.OK
    cdef int kind
    cdef int i
    cdef wide_t total
    cdef Written winner
    cdef Written loser
    cdef Written string = written_in(head)
    if not notes.wanted or increments_hide_bound(head):     # which is repaired at once
        return Status.OK
    if head_string_live(head):
        # Also of a counter, which has no register.
        if rows_sum(head.rows, head.size, &total, &loser.dot) and dot_compare(loser.dot, string.dot) > 0:
            string.dot = loser.dot
        status = show_with_bits(keys, &string.value)
        if head_count(head, KIND_BITS) and dot_compare(head_find(head, KIND_BITS).newest, string.dot) > 0:
            string.dot = head_find(head, KIND_BITS).newest
        string.deleted = False
        if status < 0:
            return status
    winner = string
    loser.deleted = False
    loser.value = slice_of(NULL, 0)
    for i in range(head.collection_count):
        if head.collections[i].kind == shown:
            winner.dot, winner.deleted, winner.value = head.collections[i].newest, False, loser.value
    known = known and not change.flags & CHANGE_FULL_STATE
    status = Status.OK
    # A register written with siblings and one without are read as one.
    if not known and not TRAITS[shown].replaced and head_string_live(head):
        status = _note(notes, entry, RULE_TYPE, KIND_STRING, now_ms, &winner, &string)
    buffer_init(&content)
    for i in range(head.collection_count):
        kind = head.collections[i].kind
        if status < 0:
            break
        if not head.collections[i].count or kind == shown or (shown == KIND_STRING and TRAITS[kind].replaced):
            continue
        if not is_type_kind(kind):
            continue
        loser.dot = head.collections[i].newest
        if known:
            loser.dot = change.dot
            status = _added(keys, change, kind, &content)
        else:
            status = kind_content(keys, kind, CONTENT_BYTES_MAX, &content)
        if status >= 0 and not (known and content.size == 0):
            loser.value = buffer_slice(&content)
            status = _note(notes, entry, RULE_TYPE, kind, now_ms, &winner, &loser, status == 0)
    buffer_free(&content)
    return min(status, 0)


cdef int note_discarded(Keyspace keys, int rule, int kind, Dot loser, Slice content) noexcept nogil:
    cdef bint cut = content.size > CONTENT_BYTES_MAX or (content.size == 0 and not TRAITS[kind].rights)
    cdef Dot winner = keys.head.deleted if rule == RULE_DELETE else keys.head.replacement.dot
    if winner.timestamp == 0:
        winner = keys.head.dot      # a yielding origin has lost
    cdef Written won = Written(winner, True, slice_of(NULL, 0))
    cdef Written lost = Written(loser, False, won.value if cut else content)
    return _note(&keys.notes, buffer_slice(&keys.key), rule, kind, keys.clock.now_ms(), &won, &lost, cut)


cdef int note_defeated_register(Keyspace keys, const Head* head, Dot delete) noexcept nogil:
    cdef Written won = Written(delete, True, slice_of(NULL, 0)), lost = written_in(head)
    return _note(&keys.notes, buffer_slice(&keys.key), RULE_DELETE, KIND_STRING, keys.clock.now_ms(), &won, &lost)


cdef int note_part(Keyspace keys, int rule, int kind, const Written* winner, const Written* loser) noexcept nogil:
    cdef bint cut = loser.value.size == 0
    return _note(&keys.notes, buffer_slice(&keys.key), rule, kind, keys.clock.now_ms(), winner, loser, cut)


cdef int note_whole(Keyspace keys, int rule, Dot winner, Dot loser) noexcept nogil:
    cdef int status = 1, kind = head_kind(&keys.head)
    cdef Written won = Written(winner, True, slice_of(NULL, 0))
    cdef Written lost = Written(loser, kind == 0, won.value)
    cdef Buffer content
    buffer_init(&content)
    if kind == KIND_STRING:
        lost.value = keys.head.value
        status = min(show_with_bits(keys, &lost.value), 0) or 1
    elif kind:
        status = kind_content(keys, kind, CONTENT_BYTES_MAX, &content)
        lost.value = buffer_slice(&content)
    if status >= 0:
        status = _note(
            &keys.notes, buffer_slice(&keys.key), rule, kind or <int>KIND_STRING, keys.clock.now_ms(), &won, &lost,
            status == 0,
        )
    buffer_free(&content)
    return status


cdef int _added(Keyspace keys, const Change* change, int kind, Buffer* into) noexcept nogil:
    """What a change that was joined has written of a kind, as the elements are now: 1, 0 for too much, or an error."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef int status = 1
    into.size = 0
    if TRAITS[kind].whole:
        return (<DataType>DATA_TYPES[kind]).put_edits(keys, change, into)
    while status >= 0 and part_next(&r, &part) == 1:
        if part.tag == PART_ELEMENT and part.kind == kind and part.flags:
            status = keys.load_element(kind, part.name)
            if status > 0:
                status = put_written(kind, part.name, &keys.element, into)
    if status >= 0 and into.size > CONTENT_BYTES_MAX:
        into.size = 0
        return 0
    return min(status, 0) or 1


cdef bint increments_hide_bound(const Head* head) noexcept nogil:
    if not head_count(head, KIND_BOUNDED) or head_kind(head) != KIND_STRING or head_count(head, KIND_BITS):
        return False
    return head.tombstone or not head.has_register or dot_compare(head.dot, head_find(head, KIND_BOUNDED).newest) < 0


cdef int kinds_alive(const Head* head) noexcept nogil:
    cdef int alive = head_string_live(head)
    cdef int i
    for i in range(head.collection_count):
        alive += head.collections[i].count != 0 and is_type_kind(head.collections[i].kind)
    return alive
