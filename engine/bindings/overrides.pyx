"""Overriding a former owner's late writes to a key, and replaying them elsewhere; see replica/receiving/fences.pyx."""

from libc.stdint cimport SIZE_MAX, uint8_t, uint64_t

from everwrite.bindings.contents cimport read_element_page
from everwrite.bindings.groups cimport run_batch
from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, PART_ELEMENT_STATE, PART_HEAD, REGISTER_TOMBSTONE, Change, Part, change_check, change_parse,
    is_part, part_next, put_expiry, put_register,
)
from everwrite.crdt.clock cimport Dot, Vector, vector_covers, vector_dict, vector_free, vector_init, vector_load
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport TRAITS, is_paged_kind
from everwrite.crdt.state cimport (
    SPACE_USER, Element, Head, Kind, Row, element_decode, element_encode, head_clear, head_context_dict, head_count,
    head_deadline, head_decode, head_encode, head_row,
)
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.crdt.ttl.lifetimes cimport resolve_lifetime, reveal_string
from everwrite.keys.delete_wins cimport has_yielding_rows, stamps_writes
from everwrite.keys.deltas cimport delta_begin, delta_begin_delete, delta_end, put_element, put_tombstone
from everwrite.keys.generic cimport op_expire_at
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport merge_change
from everwrite.replica.rewriting cimport Content, content_free, content_init, op_add_content, op_read_content
from everwrite.replica.store cimport Store
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.hashes.field_ttls cimport put_field_ttl
from everwrite.types.strings.strings cimport set_register
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Reader, Slice, buffer_slice, empty_slice, get_slice, put_bytes, put_slice, put_u8, reader_of, slice_of,
)
from everwrite.util.status cimport check

from everwrite.crdt.clock import merge
from everwrite.errors import ClockDriftError, ProtocolError
from everwrite.replica.locking import Locked


def key_positions(Store store not None, bytes key not None):
    """A key's causal context, the part of it that overrides cover, and its element count. Raises StorageError."""
    cdef Keyspace keys = store.keyspace
    cdef Row row
    with Locked(store.keyspace):
        kind = store._check(keys.begin(bytes_slice(key)))
        floors = {}
        for row in keys.head.rows[: keys.head.size]:
            floors[row.origin] = row.floor
        context = merge(head_context_dict(&keys.head), vector_dict(keys.background()))
        return context, floors, head_count(&keys.head, kind)


def override(Store store not None, bytes key not None, dict positions not None, Store source not None):
    """Atomically rewrite a key with its content in `source`, as if this store had seen the updates up to `positions`.

    A replica that has these updates then shows the same content, and one that gets them later ignores them. `source` is
    the store itself, or one that no other thread uses. Raises TooLargeError, ClockDriftError or StorageError.
    """
    run_batch(store, [_override_locked], [(store, key, positions, source)])


def override_page(Store store not None, bytes key not None, dict positions not None, cursor, size_t page_bytes):
    """As `override` with the store's own content, in atomic steps between which clients may write the key.

    Each step rewrites about `page_bytes` of elements. `cursor` is None at first, and then the result of the step
    before. The last step returns None.
    """
    results = []
    run_batch(store, [lambda: results.append(_override_page(store, key, positions, cursor, page_bytes))], [()])
    return results[0]


cdef object _override_page(Store store, bytes key, dict positions, cursor, size_t page_bytes):
    cdef Keyspace keys = store.keyspace
    cdef Slice name = bytes_slice(key)
    cdef Content page
    cdef Dot newest = _observe_late(keys, positions)
    cdef int kind = store._check(keys.begin(name))
    if not is_paged_kind(kind):
        return _override_locked(store, key, positions, store)
    # A late delete can defeat every origin but the one that rewrites the key, so another leader starts anew.
    may_lose = stamps_writes(keys) or has_yielding_rows(&keys.head)
    writers = head_context_dict(&keys.head) | {keys.own_origin: 0} if may_lose else {}
    resumes = cursor is not None and (not writers or cursor[1].get(keys.own_origin) == 0)
    after, first_writers = cursor if resumes else (None, writers)
    content_init(&page)
    page.kind, page.expiry_ms = kind, head_deadline(&keys.head)
    try:
        names, is_last = read_element_page(keys, after, page_bytes, None, &page)
        if is_last and after is None:
            return _override_locked(store, key, positions, store)
        if is_last and writers and writers != first_writers:
            # Other origins have written behind the cursor, and could do so again after any step but the last.
            wanted = _written_by_others(keys, kind).union(names, _written_by_others(keys, Kind.KIND_FIELD_TTL))
            page.elements.size = page.field_expiries.size = 0
            names, _ = read_element_page(keys, None, SIZE_MAX, wanted, &page)
        if writers:
            _row_in(&keys.head, keys.own_origin).basis = keys.clock.last
        store._check(delta_begin(keys) or put_expiry(&keys.delta, page.expiry_ms))
        for each in names:
            store._check(keys.load_element(kind, bytes_slice(each)))
            store._check(put_element(keys, kind, bytes_slice(each), 0, empty_slice(), 0, True))
            store._check(put_field_ttl(keys, bytes_slice(each), 0) if TRAITS[kind].expiring else 0)
        store._check(delta_end(keys))
        store._check(op_add_content(store, name, &page))
    finally:
        content_free(&page)
    if not is_last:
        return names[len(names) - 1], first_writers
    # Every element has a new dot by now, so this removes only the late ones.
    _write_empty_state(keys, name, positions, newest if writers else Dot(0, 0))


cdef set _written_by_others(Keyspace keys, int kind):
    """The names of the loaded key's elements that have a live write or increment of another origin."""
    cdef Element* element = &keys.their_element
    cdef Walk walk
    cdef Slice name
    cdef size_t i
    names = set()
    try:
        check(keys.walk_elements(kind, &walk))
        walk.now_ms = live_elements_view(kind)
        while keys.errors.check(walk_next(&walk, keys.lsm, &name)):
            check(walk_element(&walk, keys.lsm, element))
            for i in range(element.size):
                if element.dots[i].dot.origin != keys.own_origin:
                    names.add(slice_bytes(name))
            for i in range(element.row_count):
                if element.rows[i].origin != keys.own_origin and element.rows[i].counter > element.rows[i].floor:
                    names.add(slice_bytes(name))
        return names
    finally:
        walk_free(&walk, keys.lsm)


cdef Dot _observe_late(Keyspace keys, dict positions) except *:
    """Move the clock past the newest of these updates, and return it."""
    timestamp, origin = max([(timestamp, origin) for origin, timestamp in positions.items()])
    if keys.clock.observe(timestamp) < 0:
        raise ClockDriftError("a late write has a timestamp too far ahead of this node's clock")
    return Dot(origin, timestamp)


def _override_locked(Store store, bytes key, dict positions, Store source):
    cdef Keyspace keys = store.keyspace
    cdef Slice name = bytes_slice(key)
    cdef Content content
    _observe_late(keys, positions)
    content_init(&content)
    try:
        kind = source._check(op_read_content(source, name, True, &content))
        # The delete comes first, so that its guard does not name the late updates.
        store._check(min(keys.begin(name), 0) or put_tombstone(keys))
        _write_empty_state(keys, name, positions, Dot(0, 0))
        # A newer tombstone outdates the late values, and on release 0.6 the repairs that the delete has queued.
        # Where deletes or evictions win, it must win too, or a late one would defeat the content.
        store._check(keys.begin(name))
        store._check(delta_begin_delete(keys) if stamps_writes(keys) else delta_begin(keys))
        store._check(put_register(&keys.delta, REGISTER_TOMBSTONE, keys.head.dot, empty_slice()) or delta_end(keys))
        if kind == Kind.KIND_STRING:
            store._check(_write_register(keys, name, &content))
        elif kind:
            store._check(op_add_content(store, name, &content))
    finally:
        content_free(&content)


cdef int _write_register(Keyspace keys, Slice name, Content* content) noexcept:
    """Also in a bucket with siblings, where concurrent increments would become a sibling of a plain SET."""
    cdef Reader element = reader_of(buffer_slice(&content.elements))
    get_slice(&element)     # its empty name
    cdef int status = set_register(keys, name, get_slice(&element))
    return op_expire_at(keys, name, content.expiry_ms) if status >= 0 and content.expiry_ms else status


cdef Row* _row_in(Head* head, uint64_t origin) except NULL:
    cdef Row* row = head_row(head, origin)
    if row == NULL:
        raise MemoryError("out of memory for a key's context")
    return row


cdef int _write_empty_state(Keyspace keys, Slice name, dict positions, Dot deleted) except -1:
    cdef Change begun
    cdef Row held
    cdef Row* row
    keys.errors.check(min(keys.begin(name), 0) or delta_begin(keys))
    head_clear(&keys.theirs)
    keys.theirs.deleted = deleted
    # An earlier override may itself be a late write, which some replicas have skipped.
    for held in keys.head.rows[: keys.head.size]:
        if held.floor and not (held.counter or held.floor_total):
            positions = merge(positions, {held.origin: held.floor})
    for origin, timestamp in positions.items():
        row = _row_in(&keys.theirs, origin)
        row.context = row.floor = timestamp
    # A state has no stamp after its key.
    change_parse(buffer_slice(&keys.delta), &begun)
    keys.delta.size = begun.key.data + begun.key.size - keys.delta.data
    keys.delta.data[0] = CHANGE_FULL_STATE
    _put_head(keys)
    return keys.errors.check(delta_end(keys))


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
    cdef Dot dot
    vector_init(&kept)
    try:
        vector_load(&kept, positions)
        part_next(&parts, &part)
        check(head_decode(head, part.value))
        reveal_string(head)
        if not vector_covers(&kept, head.dot.origin, head.dot.timestamp):
            head.has_register, head.tombstone, head.value.size = False, False, 0
        head.has_expiry &= vector_covers(&kept, head.expiry_dot.origin, head.expiry_dot.timestamp)
        for i in range(head.record.count):
            dot = head.record.entries[i].dot
            head.record.entries[i].is_replaced = not vector_covers(&kept, dot.origin, dot.timestamp)
        resolve_lifetime(head)
        reveal_string(head)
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
