"""Overriding a former owner's late writes to a key, and replaying them elsewhere; see replica/fences.pyx."""

from libc.stdint cimport uint8_t

from everwrite.bindings.groups cimport run_batch
from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, PART_ELEMENT_STATE, PART_HEAD, REGISTER_TOMBSTONE, Change, Part, change_check, change_parse,
    is_part, part_next, put_register,
)
from everwrite.crdt.clock cimport Vector, vector_covers, vector_dict, vector_free, vector_init, vector_load
from everwrite.crdt.state cimport (
    SPACE_USER, Element, Head, Row, element_decode, element_encode, head_clear, head_context_dict, head_count,
    head_decode, head_encode, head_row,
)
from everwrite.keys.delete_wins cimport stamps_writes
from everwrite.keys.deltas cimport delta_begin, delta_begin_delete, delta_end, put_tombstone
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport merge_change
from everwrite.replica.rewriting cimport Content, content_free, content_init, op_add_content, op_read_content
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Reader, Slice, buffer_slice, empty_slice, put_bytes, put_slice, put_u8, reader_of, slice_of,
)
from everwrite.util.status cimport check

from everwrite.crdt.clock import merge
from everwrite.errors import ClockDriftError, ProtocolError, TooLargeError, shown_key

OVERRIDDEN_ELEMENTS_MAX = 1_000_000
"""The store is locked while a key is rewritten, and a longer pause would depose a leader again and again."""


def key_positions(Store store not None, bytes key not None):
    """Two version vectors of a key: its causal context, and how much of it overrides cover. Raises StorageError."""
    cdef Keyspace keys = store.keyspace
    cdef Row row
    with nogil:
        store.lock()
    try:
        store._check(keys.load(SPACE_USER, bytes_slice(key)))
        seen = {}
        for row in keys.head.rows[: keys.head.size]:
            seen[row.origin] = min(row.seen, row.context)
        return merge(head_context_dict(&keys.head), vector_dict(keys.background())), seen
    finally:
        store.unlock()


def override(Store store not None, bytes key not None, dict positions not None, Store source not None):
    """Atomically rewrite a key with its content in `source`, as if this store had seen the updates up to `positions`.

    A replica that has these updates then shows the same content, and one that gets them later ignores them. `source` is
    the store itself, or one that no other thread uses. Raises TooLargeError, ClockDriftError or StorageError.
    """
    run_batch(store, [_override_locked], [(store, key, positions, source)])


def _override_locked(Store store, bytes key, dict positions, Store source):
    cdef Keyspace keys = store.keyspace
    cdef Slice name = bytes_slice(key)
    cdef Content content
    cdef int kind = source._check(source.keyspace.begin(name))
    if head_count(&source.keyspace.head, kind) > OVERRIDDEN_ELEMENTS_MAX:
        raise TooLargeError(f"key {shown_key(key)} has more than {OVERRIDDEN_ELEMENTS_MAX} elements")
    if keys.clock.observe(max(positions.values())) < 0:
        raise ClockDriftError("a late write has a timestamp too far ahead of this node's clock")
    content_init(&content)
    try:
        kind = source._check(op_read_content(source, name, True, &content))
        # The delete comes first, so that its guard does not name the late updates.
        store._check(min(keys.begin(name), 0) or put_tombstone(keys))
        store._check(min(keys.begin(name), 0) or delta_begin(keys))
        _put_empty_state(keys, positions)
        store._check(delta_end(keys))
        # A newer tombstone cancels the expiry repairs that the delete has queued where late writes survived it.
        # Where deletes or evictions win, it must win too, or a late one would defeat the content.
        store._check(keys.begin(name))
        store._check(delta_begin_delete(keys) if stamps_writes(keys) else delta_begin(keys))
        store._check(put_register(&keys.delta, REGISTER_TOMBSTONE, keys.head.dot, empty_slice()) or delta_end(keys))
        if kind:
            store._check(op_add_content(store, name, &content))
    finally:
        content_free(&content)


cdef int _put_empty_state(Keyspace keys, dict positions) except -1:
    cdef Change begun
    cdef Row* row
    head_clear(&keys.theirs)
    for origin, timestamp in positions.items():
        row = head_row(&keys.theirs, origin)
        if row == NULL:
            raise MemoryError("out of memory for a key's context")
        row.context = row.seen = timestamp
    # A state has no stamp after its key.
    change_parse(buffer_slice(&keys.delta), &begun)
    keys.delta.size = begun.key.data + begun.key.size - keys.delta.data
    keys.delta.data[0] = CHANGE_FULL_STATE
    return _put_head(keys)


cdef int _put_head(Keyspace keys) except -1:
    keys.encoded.size = 0
    check(head_encode(&keys.theirs, &keys.encoded))
    return check(put_u8(&keys.delta, PART_HEAD) | put_slice(&keys.delta, buffer_slice(&keys.encoded)))


def replay(Store scratch not None, bytes body not None, positions=None):
    """Merge a change or a key state into a store that no other thread uses, unguarded and unlogged.

    With `positions`, a state brings only the writes that they cover. Raises ProtocolError if it is malformed.
    """
    cdef Keyspace keys = scratch.keyspace
    cdef Change change
    if change_parse(bytes_slice(body), &change) < 0 or is_part(&change) or change_check(&change) < 0:
        raise ProtocolError("malformed late write")
    if positions is not None and change.flags & CHANGE_FULL_STATE:
        body = _restricted(keys, &change, positions)
        change_parse(bytes_slice(body), &change)
    scratch._check(keys.load(SPACE_USER, slice_of(change.key.data + 1, change.key.size - 1)))
    scratch._check(merge_change(keys, &change))


cdef bytes _restricted(Keyspace keys, const Change* state, positions):
    cdef Reader parts = reader_of(state.parts)
    cdef Head* head = &keys.theirs
    cdef Element* element = &keys.their_element
    cdef Part part
    cdef Vector kept
    vector_init(&kept)
    try:
        vector_load(&kept, positions)
        part_next(&parts, &part)
        check(head_decode(head, part.value))
        if not vector_covers(&kept, head.dot.origin, head.dot.timestamp):
            head.has_register, head.tombstone, head.value.size = False, False, 0
        head.has_expiry &= vector_covers(&kept, head.expiry_dot.origin, head.expiry_dot.timestamp)
        head.replacement.dot.timestamp = head.deleted.timestamp = 0
        _reset_uncovered(head.rows, head.size, &kept)
        keys.delta.size = 0
        check(put_bytes(&keys.delta, state.body.data, state.body.size - state.parts.size))
        _put_head(keys)
        while part_next(&parts, &part) == 1:
            check(element_decode(element, part.value))
            _drop_uncovered(element, &kept)
            if element.size or element.row_count:
                keys.encoded.size = 0
                check(element_encode(element, &keys.encoded))
                check(put_u8(&keys.delta, PART_ELEMENT_STATE) | put_u8(&keys.delta, <uint8_t>part.kind))
                check(put_slice(&keys.delta, part.name) | put_slice(&keys.delta, buffer_slice(&keys.encoded)))
        return slice_bytes(buffer_slice(&keys.delta))
    finally:
        vector_free(&kept)


cdef void _drop_uncovered(Element* element, const Vector* kept) noexcept:
    cdef size_t i, count = 0
    for i in range(element.size):
        if vector_covers(kept, element.dots[i].dot.origin, element.dots[i].dot.timestamp):
            element.dots[count] = element.dots[i]
            count += 1
    element.size = count
    _reset_uncovered(element.rows, element.row_count, kept)


cdef void _reset_uncovered(Row* rows, size_t count, const Vector* kept) noexcept:
    cdef size_t i
    for i in range(count):
        if not vector_covers(kept, rows[i].origin, rows[i].counter):
            rows[i].floor = max(rows[i].floor, rows[i].counter)
