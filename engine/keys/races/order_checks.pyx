"""Comparing changes with dependencies; see order_checks.pxd."""

from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.change cimport (
    ELEMENT_TOTAL, ELEMENT_WRITE, PART_CLEAR, PART_COUNTER, PART_DEADLINE_OVER, PART_EDIT, PART_ELEMENT, PART_EXPIRY,
    PART_REGISTER, PART_REPLACEMENT, PART_SEEN, REGISTER_TOMBSTONE, Change, Part,
    dot_at, floor_at, is_eviction, part_next,
)
from everwrite.crdt.clock cimport Dot, dot_compare, vector_get
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.join cimport Seen, seen_covers
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.positions cimport Segment, segment_next
from everwrite.crdt.scores cimport SCORE_SIZE, score_of, score_of_bits
from everwrite.crdt.state cimport (
    IF_FIRST, IF_GREATER, IF_SET, KIND_BITS, KIND_FIELD_TTL, KIND_JSON, KIND_MAP, KIND_MULTI, KIND_SEQUENCE, KIND_SET,
    KIND_SORTED_SET, KIND_STREAM, KIND_STRING, Head, Row, TtlWrite, head_context, head_count, head_deadline, head_kind,
    row_live, rows_find,
)
from everwrite.crdt.ttl.lifetimes cimport no_ttl_write, ttl_holds, ttl_of_survivors
from everwrite.keys.conflicts cimport kinds_alive
from everwrite.keys.delete_wins cimport is_defeated
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.races.assumptions cimport ASSUMED_PRESENT, ASSUMED_TTL, ASSUMED_TYPE, element_cell, key_cell
from everwrite.keys.races.race_checks cimport is_removed_here
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.streams.stream_format cimport STREAM_ENTRY, STREAM_GROUP
from everwrite.util.coding cimport Reader, Slice, load_u64, reader_of


cdef struct Effects:
    # What a change does to a key.
    uint64_t mask
    uint64_t seen           # this store's newest update that it is known to have seen
    uint64_t removed_item   # when another store wrote the last item that it removes from a list
    uint64_t writes         # of elements
    uint64_t over           # the time of the write of the register that it replaces
    bint deletes, overwrites, replaces, expires
    bint refills            # it writes a key anew that its writer had evicted
    bint saw_no_ttl, needs_ttl


cdef void depend_on(Keyspace keys, uint64_t key, uint64_t cell, uint64_t effects, uint64_t timestamp) noexcept nogil:
    cdef int effect
    for effect in range(<int>Effect.EFFECT_ADD, <int>Effect.LIMIT_LOW):
        if effects >> effect & 1:
            keys.assumptions.put(effect, cell, max(timestamp, keys.assumptions.get(effect, cell)))
    keys.assumptions.put(Effect.ANY_EFFECT, key, max(timestamp, keys.assumptions.get(Effect.ANY_EFFECT, key)))


cdef int _missed_effect(Keyspace keys, uint64_t cell, uint64_t effects, uint64_t timestamp) noexcept nogil:
    """The first of the effects on which a command has depended since `timestamp`, or 0."""
    cdef int effect
    for effect in range(<int>Effect.EFFECT_ADD, <int>Effect.LIMIT_LOW):
        if effects >> effect & 1 and keys.assumptions.get(effect, cell) >= timestamp:
            return effect
    return 0


cdef inline uint64_t _stable_time(Keyspace keys) noexcept nogil:
    """Every change that still arrives has seen this store's updates up to this time."""
    return vector_get(keys.key_horizon(), keys.own_origin)


cdef inline uint64_t _clearing_effects() noexcept nogil:
    return effect_bit(Effect.EFFECT_REMOVE) | effect_bit(Effect.EFFECT_CLEAR) | effect_bit(Effect.EFFECT_PERSIST)


cdef uint64_t _ends_of(Slice position) noexcept nogil:
    cdef Segment segment
    if segment_next(position, 0, &segment) == 1 and segment.end + 1 == position.size:
        return effect_bit(Effect.EFFECT_HEAD if segment.on_left else Effect.EFFECT_TAIL)
    return effect_bit(Effect.EFFECT_INSERT)


cdef bint _is_in_range(Keyspace keys, uint64_t key, const Part* part) noexcept nogil:
    return not part.flags & ELEMENT_WRITE or (
        score_of_bits(keys.assumptions.get(Effect.LIMIT_LOW, key)) <= score_of(part.value)
        <= score_of_bits(keys.assumptions.get(Effect.LIMIT_HIGH, key))
    )


cdef uint64_t _element_effects(Keyspace keys, uint64_t key, const Part* part) noexcept nogil:
    """The effects of an element's part on its key."""
    cdef uint64_t mask = effect_bit(Effect.EFFECT_ADD)
    if part.flags == 0 and part.dot_count == 0 and part.floor_count == 0:
        return 0
    if part.kind == KIND_FIELD_TTL:
        return effect_bit(Effect.EFFECT_TTL if part.flags else Effect.EFFECT_PERSIST)
    if part.kind == KIND_STREAM and part.name.data[0] != STREAM_ENTRY:
        return effect_bit(Effect.EFFECT_GROUP) * (
            part.name.data[0] == STREAM_GROUP or part.flags == 0
        )
    if not part.flags:
        return effect_bit(Effect.EFFECT_REMOVE) | effect_bit(Effect.EFFECT_TAKEN)
    if part.kind == KIND_BITS:
        # The mask has a bit that is not set.
        mask |= effect_bit(Effect.EFFECT_REMOVE) * (load_u64(part.value.data) & ~load_u64(part.value.data + 8) != 0)
    elif part.kind == KIND_STREAM:
        mask |= effect_bit(Effect.EFFECT_ENTRY)
    elif part.kind == KIND_SEQUENCE:
        mask |= effect_bit(Effect.EFFECT_REMOVE) if part.dot_count else _ends_of(part.name)
    elif part.kind == KIND_SORTED_SET:
        mask |= effect_bit(Effect.EFFECT_IN_RANGE) * _is_in_range(keys, key, part)
        mask |= effect_bit(Effect.EFFECT_RESCORE) * (part.dot_count != 0 or part.flags & ELEMENT_TOTAL != 0)
    return mask


cdef Effects _effects_of(Keyspace keys, uint64_t key, const Change* change) noexcept nogil:
    cdef Effects found
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef size_t i
    memset(&found, 0, sizeof(Effects))
    found.seen = _stable_time(keys)
    while part_next(&r, &part) == 1:
        if part.tag == PART_ELEMENT:
            # An update of an expired key also resets the increments of the old lifetime.
            found.mask |= _element_effects(keys, key, &part) if part.flags or not found.expires else 0
            found.writes += part.flags != 0
            found.overwrites |= part.kind == KIND_MULTI and part.flags != 0
            if part.kind == KIND_SEQUENCE and part.dot_count and not part.flags:
                if dot_at(part.dots, 0).origin != keys.own_origin:
                    found.removed_item = dot_at(part.dots, 0).timestamp
        elif part.tag == PART_COUNTER:
            found.mask |= effect_bit(Effect.EFFECT_ADD)
        elif part.tag == PART_EDIT or (part.tag == PART_REGISTER and part.flags in (0, REGISTER_TOMBSTONE)):
            found.deletes = part.tag == PART_REGISTER and part.flags == REGISTER_TOMBSTONE
            found.overwrites, found.over = not found.deletes, part.over.timestamp
            if part.over.origin == keys.own_origin:
                found.seen = max(found.seen, part.over.timestamp)
        elif part.tag == PART_EXPIRY and not found.expires:
            found.mask |= effect_bit(Effect.EFFECT_TTL if part.deadline else Effect.EFFECT_PERSIST)
            found.mask |= effect_bit(Effect.EFFECT_BOUNDED_TTL) * (part.flags != 0)
            found.saw_no_ttl, found.needs_ttl = part.flags == IF_FIRST, part.flags in (IF_GREATER, IF_SET)
        elif part.tag == PART_CLEAR:
            for i in range(part.dot_count):
                if dot_at(part.dots, i).origin == keys.own_origin:
                    found.seen = max(found.seen, dot_at(part.dots, i).timestamp)
        found.refills |= found.expires and part.tag == PART_SEEN and part.dot_count == 0
        found.replaces |= part.tag == PART_REPLACEMENT
        found.expires |= part.tag == PART_DEADLINE_OVER
    if found.overwrites:
        found.mask |= effect_bit(Effect.EFFECT_ADD)
    if found.overwrites or found.deletes:
        found.mask |= _clearing_effects()
    elif found.mask & (_clearing_effects() | effect_bit(Effect.EFFECT_TTL)):
        found.mask |= effect_bit(Effect.EFFECT_RENEWAL)
    return found


cdef bint _has_survivors(Keyspace keys, const Effects* effects) noexcept nogil:
    """Whether updates of this store may have survived a SET, a DEL, or the refill of an evicted key."""
    cdef const Row* own = rows_find(keys.head.rows, keys.head.size, keys.own_origin)
    cdef int kind = head_kind(&keys.head)
    if own == NULL or own.context <= effects.seen or not kind:
        return False
    if kind == KIND_STRING:
        return row_live(own) or head_count(&keys.head, KIND_BITS) > effects.writes
    return (kind == KIND_MULTI or not effects.overwrites) and head_count(&keys.head, kind) > effects.writes


cdef uint64_t _last_client_update(Keyspace keys) noexcept nogil:
    """The time of this store's newest update of the loaded key other than a repair of its TTL; 0 if unknown."""
    cdef Dot newest = Dot(keys.own_origin, head_context(&keys.head, keys.own_origin))
    if keys.head.has_lifetimes and dot_compare(keys.head.lifetimes.repair, newest) == 0:
        return keys.assumptions.get(Effect.REPAIRED_AFTER, key_cell(keys.loaded_key()))
    return newest.timestamp


cdef void note_ttl_repair(Keyspace keys) noexcept nogil:
    if keys.assumptions is not None:
        keys.assumptions.put(Effect.REPAIRED_AFTER, key_cell(keys.loaded_key()), _last_client_update(keys))


cdef bint _has_own_unseen_ttl(Keyspace keys, uint64_t before) noexcept nogil:
    """Whether this store has set a TTL before that timestamp which no reset has seen. A newer write may hide it."""
    cdef TtlWrite write
    for write in keys.head.lifetimes.unseen.writes[: keys.head.lifetimes.unseen.count]:
        if write.deadline and write.dot.origin == keys.own_origin and write.dot.timestamp < before:
            return True
    return False


cdef int _check_surviving_ttl(
    Keyspace keys, const Change* change, const Effects* effects, TtlWrite before
) noexcept nogil:
    """The kind of the race if the updates that have survived a change have a TTL that no order gives them, or 0."""
    cdef int64_t deadline = head_deadline(&keys.head)
    cdef bint is_own = before.dot.origin == keys.own_origin and before.dot.timestamp > effects.seen
    if effects.refills:
        return ASSUMED_TTL
    if effects.overwrites and head_kind(&keys.head) == KIND_MULTI:
        return ASSUMED_TTL * (is_own and before.deadline != 0 and deadline == 0)
    # The delete that the SET follows had missed the TTL.
    if effects.overwrites and keys.head.has_lifetimes and effects.over == keys.head.lifetimes.reset.dot.timestamp:
        if (before.deadline and before.dot.timestamp < effects.over) or _has_own_unseen_ttl(keys, effects.over):
            return ASSUMED_TTL
    if effects.overwrites:
        return ASSUMED_TTL * (0 < before.deadline <= <int64_t>(change.dot.timestamp >> 16) or (
            max(effects.over, vector_get(keys.key_horizon(), before.dot.origin))
            < before.dot.timestamp < change.dot.timestamp
        ))
    # They keep the TTL that they had, which is right if it was set after them.
    cdef TtlWrite kept = no_ttl_write()
    if keys.head.has_lifetimes:
        kept = ttl_of_survivors(&keys.head, keys.key_horizon())
        if kept.deadline and ttl_holds(&keys.head, kept):
            if dot_compare(kept.dot, Dot(keys.own_origin, _last_client_update(keys))) == 0:
                return 0
    elif is_own and before.deadline and before.dot.timestamp == head_context(&keys.head, keys.own_origin) and (
        deadline == before.deadline or change.dot.timestamp > before.dot.timestamp
    ):
        return 0
    cdef bint has_ttl = deadline != 0 or before.deadline != 0 or kept.deadline != 0
    return ASSUMED_PRESENT * (has_ttl or before.dot.timestamp > effects.seen)


cdef uint64_t _passed_item(Keyspace keys, uint64_t removed) noexcept nogil:
    """The time of this store's item at an end of the list if it is older than a removed one, or 0."""
    cdef Walk walk
    cdef Slice name
    cdef Dot written
    cdef uint64_t found = 0
    cdef int reverse, status
    for reverse in range(2):
        status = keys.walk_elements(KIND_SEQUENCE, &walk)
        walk.reverse = reverse
        if status >= 0 and walk_next(&walk, keys.lsm, &name) > 0:
            if walk_element(&walk, keys.lsm, &keys.element) >= 0 and keys.element.size:
                written = keys.element.dots[0].dot
                if written.origin == keys.own_origin and written.timestamp < removed:
                    found = written.timestamp
        walk_free(&walk, keys.lsm)
    return found


cdef bint _has_increments_of(Keyspace keys, int kind, uint64_t origin) noexcept nogil:
    """Whether an element of the loaded key has a live increment by `origin`."""
    cdef const Row* row
    cdef bint found = False
    cdef Walk walk
    cdef Slice name
    if not head_count(&keys.head, kind):
        return False
    cdef int status = keys.walk_elements(kind, &walk)
    while status >= 0 and not found and walk_next(&walk, keys.lsm, &name) > 0:
        status = walk_element(&walk, keys.lsm, &keys.element)
        row = rows_find(keys.element.rows, keys.element.row_count, origin)
        found = status >= 0 and row != NULL and row_live(row)
    walk_free(&walk, keys.lsm)
    return found


cdef bint _loses_in_part(Keyspace keys, Dot replacement) noexcept nogil:
    """Whether a replacement has lost, but its increments still count; see `op_end_refill`."""
    return dot_compare(replacement, keys.head.replacement.dot) != 0 and (
        _has_increments_of(keys, KIND_MAP, replacement.origin)
        or _has_increments_of(keys, KIND_JSON, replacement.origin)
    )


cdef bint _hides_type(const Head* head) noexcept nogil:
    """Whether a value hides one of another type, as only SET does on one server."""
    return kinds_alive(head) > 1 and not (
        head_kind(head) == KIND_MULTI or (head_kind(head) == KIND_STRING and head.has_register and not head.tombstone)
    )


cdef bint _has_own_first_ttl(Keyspace keys) noexcept nogil:
    """Whether this store has set the loaded key's TTL with NX."""
    cdef int i
    for i in range(keys.head.ttl_count):
        if keys.head.ttls[i].condition == IF_FIRST and keys.head.ttls[i].dot.origin == keys.own_origin:
            return True
    return False


cdef bint _fails_own_condition(Keyspace keys, TtlWrite before) noexcept nogil:
    """Whether this store's conditional write, which had given the loaded key the TTL `before`, no longer applies."""
    return (
        keys.head.ttl_count != 0 and before.dot.origin == keys.own_origin
        and dot_compare(before.dot, keys.head.expiry_dot) == 0 and head_deadline(&keys.head) != before.deadline
    )


cdef inline bint _is_own_repair(Keyspace keys, TtlWrite ttl) noexcept nogil:
    return (
        ttl.deadline != 0 and ttl.dot.origin == keys.own_origin and keys.head.has_lifetimes
        and dot_compare(ttl.dot, keys.head.lifetimes.repair) == 0
    )


cdef void check_order(Keyspace keys, const Change* change, TtlWrite before, bint was_live) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef uint64_t key = key_cell(keys.loaded_key()), timestamp = change.dot.timestamp
    cdef uint64_t stable = _stable_time(keys), passed
    cdef int found = 0
    cdef bint revives = False
    if is_eviction(change):
        return
    if head_context(head, keys.own_origin) <= stable and keys.assumptions.get(Effect.ANY_EFFECT, key) <= stable:
        return
    cdef Effects effects = _effects_of(keys, key, change)
    cdef uint64_t replaced_at = keys.assumptions.get(Effect.EFFECT_OUTSIDE, key)
    if replaced_at >= timestamp:
        keys.assumptions.put(Effect.OVERLAPPED_AT, key, replaced_at)
    if is_defeated(head, change):
        # It counts as made before the delete, which matters only to what was computed from or for another key.
        keys.assumptions.put(Effect.DEFEATED_AT, key, head.deleted.timestamp)
        found = _missed_effect(keys, key, effect_bit(Effect.EFFECT_ON_TARGET), stable + 1)
        if effects.replaces or not effects.mask & _clearing_effects():
            effects.mask = 0
        effects.mask &= _clearing_effects() | effect_bit(Effect.EFFECT_RENEWAL)
    elif effects.replaces:
        if replaced_at <= stable:
            # An empty result of this store has no record that could compete with it.
            found = _missed_effect(keys, key, effect_bit(Effect.EFFECT_ON_TARGET), stable + 1)
        elif not _loses_in_part(keys, change.dot):
            keys.assumptions.report(RACE_REPLACED, keys.loaded_key(), change.dot.origin)
        effects.mask = effect_bit(Effect.EFFECT_ON_TARGET)
    elif (effects.deletes or effects.overwrites or effects.refills) and _has_survivors(keys, &effects):
        timestamp, revives = min(timestamp, effects.seen + 1), effects.deletes
        found = _check_surviving_ttl(keys, change, &effects, before)
        if found and effects.deletes and replaced_at > effects.seen:
            found = Effect.EFFECT_OUTSIDE   # the delete may begin a replacement, too
    elif effects.expires and _fails_own_condition(keys, before) and _has_survivors(keys, &effects):
        found = ASSUMED_TTL
    elif effects.mask & effect_bit(Effect.EFFECT_BOUNDED_TTL) and _is_own_repair(keys, before):
        found = ASSUMED_TTL     # its condition has met the reset, and not the TTL of the survivors
    elif effects.saw_no_ttl and before.deadline and before.dot.origin == keys.own_origin:
        timestamp = min(timestamp, before.dot.timestamp)
    elif effects.needs_ttl and was_live and head.tombstone and head_deadline(head) and not before.deadline:
        # The key was deleted and written again here, without the TTL that the condition needs.
        found = ASSUMED_TTL * (head.dot.origin == keys.own_origin and head.dot.timestamp > stable)
    elif before.deadline and head_kind(head) and not (was_live or effects.expires or effects.overwrites):
        timestamp = stable + 1      # it would have ended the TTL, had it seen the key empty
    elif effects.removed_item and stable < keys.assumptions.get(Effect.EFFECT_ADD, key) < timestamp:
        if passed := _passed_item(keys, effects.removed_item):
            timestamp = max(passed, stable + 1)
    if head_context(head, keys.own_origin) > stable and _hides_type(head):
        found = ASSUMED_TYPE
    if effects.mask & (effect_bit(Effect.EFFECT_ADD) | effect_bit(Effect.EFFECT_REMOVE)):
        effects.mask |= _follow_value_change(keys, change, key, stable)
    if effects.mask & effect_bit(Effect.EFFECT_TTL) and keys.assumptions.get(Effect.EMPTIED_AT, key) >= timestamp:
        # The TTL now counts as set after the refill, which a pop or another TTL may rule out.
        found = _missed_effect(
            keys, key, effect_bit(Effect.EFFECT_TTL) | effect_bit(Effect.EFFECT_REMOVE), stable + 1
        ) or ASSUMED_TTL * _has_own_first_ttl(keys) or found
    if keys.assumptions.get(Effect.ANY_EFFECT, key) >= timestamp:
        if effects.mask & (effect_bit(Effect.EFFECT_TTL) | effect_bit(Effect.EFFECT_PERSIST)):
            # The old content will be restored, and this store's removals have missed it.
            effects.mask |= effect_bit(Effect.EFFECT_REMOVE) * (
                keys.assumptions.get(Effect.EXPIRED_AT, key) >= timestamp
            )
        found = _missed_effect(keys, key, effects.mask, timestamp) or found
        if not found and effects.mask & effect_bit(Effect.EFFECT_ADD) and head_kind(head):
            found = _missed_effect(keys, key, effect_bit(Effect.EFFECT_OUTSIDE), timestamp)
    if found:
        # Nothing would have survived a winning delete.
        found = <int>ASSUMED_PRESENT if revives and found != Effect.EFFECT_OUTSIDE else found
        keys.assumptions.report(found, keys.loaded_key(), change.dot.origin)


cdef uint64_t _follow_value_change(Keyspace keys, const Change* change, uint64_t key, uint64_t stable) noexcept nogil:
    """The effects that follow from any change of the value."""
    cdef uint64_t target, read_at = keys.assumptions.get(Effect.EFFECT_ON_SOURCE, key)
    cdef int kind = head_kind(&keys.head)
    if read_at > stable and (target := keys.assumptions.get(Effect.LINK_TARGET, key)):
        depend_on(keys, target, target, effect_bit(Effect.EFFECT_ON_TARGET), read_at)
        # The target's change may have come first.
        if keys.assumptions.get(Effect.DEFEATED_AT, target) > stable or (
            min(read_at, keys.assumptions.get(Effect.OVERLAPPED_AT, target)) >= change.dot.timestamp
        ):
            keys.assumptions.report(Effect.EFFECT_ON_TARGET, keys.loaded_key(), change.dot.origin)
    if kind and head_count(&keys.head, kind) > keys.assumptions.get(Effect.LIMIT_SIZE, key) + TRAITS[kind].summary:
        return effect_bit(Effect.EFFECT_ON_TARGET) | effect_bit(Effect.EFFECT_OVER_CAP)
    return effect_bit(Effect.EFFECT_ON_TARGET)


cdef uint64_t _surviving_increment(Keyspace keys, const Part* part) noexcept nogil:
    """The time of this store's increment of the loaded element if the part does not reset it, or 0."""
    cdef const Row* own = rows_find(keys.element.rows, keys.element.row_count, keys.own_origin)
    cdef Row floor
    cdef size_t i
    if own == NULL or not row_live(own):
        return 0
    for i in range(part.floor_count):
        floor_at(part.floors, i, &floor)
        if floor.origin == own.origin and floor.floor >= own.counter:
            return 0
    return own.counter


cdef uint64_t _unseen_write(Keyspace keys, const Change* change, const Part* part) noexcept nogil:
    """The time of this store's write of the loaded element if the part does not remove it, or 0."""
    cdef Seen removed = Seen(NULL, 0, part.dots, part.dot_count, False, change.dot)
    cdef size_t i
    for i in range(keys.element.size):
        if keys.element.dots[i].dot.origin == keys.own_origin and not seen_covers(&removed, keys.element.dots[i].dot):
            return keys.element.dots[i].dot.timestamp
    return 0


cdef bint _ends_move(Keyspace keys, uint64_t origin, const Part* part) noexcept nogil:
    """Whether a part of a set adds the member that the origin's previous one has removed, as SMOVE does."""
    cdef uint64_t member = key_cell(part.name), removed = keys.assumptions.get(Effect.REMOVED_MEMBER, origin)
    keys.assumptions.put(Effect.REMOVED_MEMBER, origin, 0 if part.flags else member)
    return part.flags != 0 and removed == member


cdef void check_element_order(Keyspace keys, const Change* change, const Part* part) noexcept nogil:
    cdef uint64_t key = key_cell(keys.loaded_key()), timestamp = change.dot.timestamp, effects = 0, increment = 0
    cdef bint moves = part.kind == KIND_SET and _ends_move(keys, change.dot.origin, part)
    if part.kind == KIND_FIELD_TTL or is_defeated(&keys.head, change) or is_eviction(change):
        return
    if keys.head.field_deadline and not part.flags and _surviving_increment(keys, part) > _stable_time(keys):
        # The increments keep the TTL of the deleted field.
        keys.assumptions.report(ASSUMED_TTL, keys.loaded_key(), change.dot.origin)
    if keys.assumptions.get(Effect.ANY_EFFECT, key) <= _stable_time(keys):
        return
    cdef uint64_t written = _unseen_write(keys, change, part), cell = element_cell(key, part.name)
    cdef int found = 0
    if part.flags & ELEMENT_TOTAL:
        effects = effect_bit(Effect.EFFECT_ELEMENT_INCREMENT)
        if written >= timestamp:
            found = _missed_effect(keys, key, effect_bit(Effect.EFFECT_SURVIVOR), timestamp)
    elif part.flags or part.dot_count or part.floor_count:
        increment = _surviving_increment(keys, part)
        # The join evaluates a conditional score against the other writes.
        if increment or not (part.flags and part.kind == KIND_SORTED_SET and part.value.size > SCORE_SIZE):
            effects = effect_bit(Effect.EFFECT_ELEMENT_RESET)
            if increment or (written and not part.flags):
                timestamp = min(timestamp, increment if increment else written)
    if increment:
        cell = key if part.kind == KIND_JSON else cell      # commands do not name its elements
        found = _missed_effect(keys, cell, effect_bit(Effect.EFFECT_ELEMENT_SPLIT), _stable_time(keys) + 1)
    if not part.flags and part.kind == KIND_STREAM and (written or is_removed_here(keys, part)):
        found = _missed_effect(keys, key, effect_bit(Effect.EFFECT_GROUP), _stable_time(keys) + 1)
    elif written and not part.flags:
        found = _missed_effect(keys, key, effect_bit(Effect.EFFECT_OVER_CAP), written) or found
    if part.flags:
        effects |= effect_bit(Effect.EFFECT_ELEMENT_ADD) | effect_bit(Effect.EFFECT_ELEMENT_MOVE) * moves
    elif is_removed_here(keys, part):
        found = _missed_effect(keys, key, effect_bit(Effect.EFFECT_TAKEN), dot_at(part.dots, 0).timestamp) or found
    if part.kind == KIND_SEQUENCE and keys.element.size:
        cell = element_cell(key, keys.element.dots[0].value)
        found = _missed_effect(keys, cell, effects, timestamp) or found
    if part.kind == KIND_SEQUENCE and part.flags:
        cell, effects = element_cell(key, part.value), effect_bit(Effect.EFFECT_ELEMENT_ADD)
    if found := _missed_effect(keys, cell, effects, timestamp) or found:
        keys.assumptions.report(found, keys.loaded_key(), change.dot.origin)
