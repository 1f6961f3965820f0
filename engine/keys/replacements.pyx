"""Recording a replacement, and removing the loser of concurrent ones; see replacements.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport ELEMENT_WRITE, REGISTER_TOMBSTONE, put_expiry, put_register, put_replacement
from everwrite.crdt.clock cimport Dot, dot_compare, put_dot
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.join cimport Seen, join_rows
from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS, is_type_kind
from everwrite.crdt.scores cimport SCORE_SIZE, element_score, store_score
from everwrite.crdt.state cimport (
    SHOWN_BYTES, Element, ElementDot, Kind, Replacement, Row, element_clear, element_has_increments, head_context,
    head_count, head_deadline, head_kind, reset_row, row_live, rows_find, show_element, total_count,
)
from everwrite.crdt.ttl.entries cimport WRITTEN_ROLES, replace_ttl_entries
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.conflicts cimport CONTENT_BYTES_MAX, RULE_DELETE, note_discarded
from everwrite.keys.data_type cimport DataType
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element
from everwrite.keys.elements cimport merge_element
from everwrite.keys.increment_hints cimport lacks_increments
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.hashes.field_ttls cimport loaded_field_deadline, put_kept_field_ttl
from everwrite.types.strings.bit_writes cimport show_with_bits
from everwrite.types.strings.siblings cimport acts_as_string
from everwrite.types.strings.strings cimport set_register
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, put_bytes, put_slice, slice_of,
)
from everwrite.util.status cimport Status


cdef struct Losses:
    # The loser's writes of one kind.
    Buffer dots            # in the current element, as a change lists them
    Buffer content         # for the journal, as `elements.kind_content` has it
    Dot newest             # timestamp 0: there are none


cdef int discard_writes(Keyspace keys, Replacement loser, int mask, int rule) noexcept nogil:
    cdef uint64_t add_remove = keys.conflicts_add_remove
    cdef Losses losses
    cdef int status = Status.OK
    cdef int kind, i
    replace_ttl_entries(&keys.head, WRITTEN_ROLES, loser.dot, loser.after)
    buffer_init(&losses.dots)
    buffer_init(&losses.content)
    for i in range(keys.head.collection_count if loser.dot.timestamp else 0):
        kind = keys.head.collections[i].kind
        # A stream's count leaves out its consumer groups.
        if status < 0 or not (mask >> kind & 1 and (keys.head.collections[i].count or TRAITS[kind].summary)):
            continue
        losses.content.size = losses.newest.timestamp = 0
        if TRAITS[kind].whole and keys.notes.wanted:
            status = (<DataType>DATA_TYPES[kind]).put_held(keys, &loser, CONTENT_BYTES_MAX, &losses.content)
        if status >= 0:
            status = _discard_kind(keys, kind, loser, rule == RULE_DELETE, &losses)
        if status >= 0 and losses.newest.timestamp and is_type_kind(kind):
            status = note_discarded(keys, rule, kind, losses.newest, buffer_slice(&losses.content))
    buffer_free(&losses.dots)
    buffer_free(&losses.content)
    # An element that both replacements wrote is no add that won over a remove.
    keys.conflicts_add_remove = add_remove
    return status


cdef int _discard_kind(Keyspace keys, int kind, Replacement loser, bint resets, Losses* losses) noexcept nogil:
    cdef Walk walk
    cdef Slice name
    cdef int status = keys.walk_elements(kind, &walk)
    walk.now_ms = live_elements_view(kind)
    while status >= 0 and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        status = walk_element(&walk, keys.lsm, &keys.element) or _find_losses(keys, kind, name, loser, losses)
        element_clear(&keys.their_element)
        if status >= 0 and resets:
            status = _find_reset(&keys.element, loser.dot, &keys.their_element)
        # The join also drops a bounded counter's amounts once their creation, which sorts first, is gone.
        if status >= 0 and (losses.dots.size or keys.their_element.row_count or TRAITS[kind].rights):
            status = _remove_dots(keys, kind, name, buffer_slice(&losses.dots))
    walk_free(&walk, keys.lsm)
    return status


cdef int _find_losses(Keyspace keys, int kind, Slice name, Replacement loser, Losses* losses) noexcept nogil:
    """Add the loser's writes of the decoded element to `losses`."""
    cdef const ElementDot* write
    cdef size_t i
    cdef int failed = 0
    losses.dots.size = 0
    for i in range(keys.element.size):
        write = &keys.element.dots[i]
        if write.dot.origin != loser.dot.origin or not loser.after < write.dot.timestamp <= loser.dot.timestamp:
            continue
        failed |= put_dot(&losses.dots, write.dot)
        if dot_compare(write.dot, losses.newest) > 0:
            losses.newest = write.dot
        if keys.notes.wanted and not TRAITS[kind].whole and losses.content.size <= CONTENT_BYTES_MAX:
            failed |= put_slice(&losses.content, name) | put_slice(&losses.content, write.value)
    return Status.ERR_MEMORY if failed else Status.OK


cdef int _find_reset(const Element* element, Dot upto, Element* into) noexcept nogil:
    """Give `into` the floor that resets an origin's increments of `element`, unless it has made later ones."""
    cdef Row row
    for row in element.rows[: element.row_count]:
        if row.origin == upto.origin and row.floor < row.counter <= upto.timestamp:
            reset_row(&row)
            return join_rows(&into.rows, &into.row_count, &into.row_capacity, &row, 1)
    return Status.OK


cdef int _remove_dots(Keyspace keys, int kind, Slice name, Slice dots) noexcept nogil:
    cdef Seen seen = Seen(NULL, 0, dots.data, dots.size // sizeof(Dot), False, Dot(0, 0))
    cdef int status = keys.load_element(kind, name)
    return status if status <= 0 else merge_element(keys, kind, True, &seen)


cdef int op_end_replacement(Keyspace keys, Slice key, uint64_t after) noexcept nogil:
    cdef int64_t deadline_ms
    cdef int kind, status = keys.begin(key)
    # An empty result for a missing key writes nothing, so a value that has not arrived yet survives.
    if status < 0 or head_context(&keys.head, keys.own_origin) <= after:
        return min(status, 0)
    kind, deadline_ms = head_kind(&keys.head), head_deadline(&keys.head)
    if status == 0 and kind:
        return Status.OK    # it has expired
    if acts_as_string(keys, kind):
        return Status.OK    # as a SET, it follows the bucket's policy
    status = delta_begin(keys)
    if status == Status.OK:
        # With the same dot as the replacement, these win over the string and the TTL of every older one.
        status = put_register(&keys.delta, REGISTER_TOMBSTONE, keys.head.dot, empty_slice())
        status |= put_replacement(&keys.delta, keys.head.replacement.dot, after)
    if status == Status.OK and deadline_ms:
        status = put_expiry(&keys.delta, deadline_ms)
    return status or delta_end(keys)


cdef int op_end_refill(Keyspace keys, Slice key, uint64_t after, bint replaces) noexcept nogil:
    cdef int status = Status.OK, kind = keys.begin(key)
    cdef Dot replaced = keys.head.replacement.dot
    # Of concurrent winning deletes, the newer one already keeps only its own region's writes.
    cdef bint is_delete = not replaces and (kind == 0 or keys.delete_wins(key))
    if kind < 0 or is_delete or (replaced.origin == keys.own_origin and replaced.timestamp > after):
        return min(kind, 0)
    if kind == Kind.KIND_STRING:
        return _write_string_whole(keys, key)
    # A losing replacement keeps its increments, so they become plain values.
    if TRAITS[kind].counters and TRAITS[kind].named and not lacks_increments(keys):
        status = _write_totals(keys, kind)
    return status or op_end_replacement(keys, key, after)


cdef int _write_string_whole(Keyspace keys, Slice key) noexcept nogil:
    """Turn the increments and bit writes of the loaded string into a SET."""
    cdef const Row* own = rows_find(keys.head.rows, keys.head.size, keys.own_origin)
    cdef const Row* end = keys.head.rows + keys.head.size
    cdef Buffer copy
    cdef Slice value
    if not (head_count(&keys.head, Kind.KIND_BITS) or (own != NULL and (row_live(own) or total_count(own, end) > 1))):
        return Status.OK
    cdef int status = show_with_bits(keys, &value)
    buffer_init(&copy)
    if status > 0:
        status = put_bytes(&copy, value.data, value.size) or set_register(keys, key, buffer_slice(&copy))
    buffer_free(&copy)
    return min(status, 0)


cdef int _write_totals(Keyspace keys, int kind) noexcept nogil:
    """Overwrite the loaded key's elements that have increments with their values, and keep their TTLs."""
    cdef uint8_t text[SHOWN_BYTES]
    cdef Walk walk
    cdef Slice name, value = slice_of(text, SCORE_SIZE)
    cdef int64_t deadline
    cdef int status = delta_begin(keys)
    cdef size_t empty = keys.delta.size
    if status < 0:
        return status
    status = keys.walk_elements(kind, &walk)
    walk.now_ms = live_elements_view(kind)
    while status >= 0 and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        status = walk_element(&walk, keys.lsm, &keys.element)
        if status == Status.OK and element_has_increments(&keys.element):
            if TRAITS[kind].scored:
                store_score(text, element_score(&keys.element))
            else:
                show_element(&keys.element, <char*>text, &value)
            deadline = loaded_field_deadline(keys, name) if TRAITS[kind].expiring else 0
            status = <int>min(deadline, 0) or put_element(keys, kind, name, ELEMENT_WRITE, value, 0, True)
            if status == Status.OK and deadline:
                status = put_kept_field_ttl(keys, name, deadline)
    walk_free(&walk, keys.lsm)
    return min(status, 0) if status < 0 or keys.delta.size == empty else delta_end(keys)
