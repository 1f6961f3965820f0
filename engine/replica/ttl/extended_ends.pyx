"""Collecting the content of ended lifetimes; see extended_ends.pxd."""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, PART_ELEMENT_STATE, Change, Part, change_parse, change_validate, full_state_covers, part_next,
    put_change,
)
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.kind_traits cimport TRAITS, element_name_fits, element_value_fits
from everwrite.crdt.state cimport (
    KIND_BITS, KIND_FIELD_TTL, KIND_STRING, SPACE_USER, Element, Head, Lifetimes, UnseenTtls, element_decode, head_kind,
)
from everwrite.crdt.ttl.field_expiry cimport ttl_deadline
from everwrite.crdt.ttl.lifetimes cimport (
    ENDED_STATE_BYTES_MAX, KEY_EVICTION, OTHER_END, STATE_ONLY, LifetimeEnd, has_passed, next_lifetime_end,
)
from everwrite.crdt.ttl.ttl_writes cimport add_unseen_ttls
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport merge_change
from everwrite.keys.swept cimport is_sweep_offered, withdraw_sweep
from everwrite.keys.ttl.ended_states cimport ended_state_in
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts
from everwrite.replica.ttl.expiry_repairs cimport checked, copied, is_new_update, load_their_head
from everwrite.replica.ttl.extensions cimport Extension, begin_extension
from everwrite.replica.ttl.standing cimport Standing
from everwrite.types.strings.siblings cimport is_set_anew
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Reader, Slice, buffer_slice, empty_slice, reader_of

cdef enum:
    # Of a state that has been joined ahead in steps. A conflict has it joined again, in one step and in memory.
    REJOINED_BYTES_MAX = 4 * ENDED_STATE_BYTES_MAX


cdef class NewEnd:
    """A `LifetimeEnd` that the loaded key does not include."""

    cdef Dot dot
    cdef Dot ttl
    cdef Dot previous
    cdef int cause
    cdef bint is_apart
    cdef bytes inline_state
    cdef dict context       # of its state, if that has been merged

    cdef bytes state(self, Keyspace keys, const Change* change):
        cdef Slice found
        if not self.is_apart:
            return self.inline_state
        checked(keys, ended_state_in(keys, change, self.dot, &found))
        return copied(found)


cdef list _new_ends(Keyspace keys, const Lifetimes* record, bint of_state):
    """Sorted so that each state follows those of the ends that it includes."""
    cdef Reader r = reader_of(buffer_slice(&record.ends))
    cdef LifetimeEnd end
    cdef NewEnd found
    ends = []
    while next_lifetime_end(&r, &end):
        if is_new_update(keys, end.dot):
            found = NewEnd()
            found.dot, found.ttl, found.previous = end.dot, end.ttl, end.previous
            found.cause, found.is_apart = end.cause, end.is_apart
            # A delta follows the changes that its state shows, which can be large.
            found.inline_state = copied(end.state) if of_state else b""
            ends.append((end.previous.timestamp if is_new_update(keys, end.previous) else 0, len(ends), found))
    return [each for _, _, each in sorted(ends)]


cdef int merge_extended_ends(
    ExpiryConflicts conflicts, const Change* change, const Lifetimes* record, const Standing* first
) except -1:
    cdef bint is_state = change.flags & CHANGE_FULL_STATE
    if first.extension.dot.timestamp == 0 and conflicts.find_extension() is None:
        return checked(conflicts.keys, merge_change(conflicts.keys, change))
    ends = _new_ends(conflicts.keys, record, is_state)
    if is_state and not (is_sweep_offered() and change.parts.size > REJOINED_BYTES_MAX):
        _merge_ended_states(conflicts, change, ends, first)
    return _merge_keeping_extended(conflicts, change, ends, first)


cdef int _merge_ended_states(
    ExpiryConflicts conflicts, const Change* change, list ends, const Standing* first
) except -1:
    """Merge what the key held before each end, as the log would have brought it.

    The change includes these states, so it leaves the same result with and without them, and they need no logging.
    """
    cdef Keyspace keys = conflicts.keys
    cdef Change earlier
    cdef NewEnd end
    cdef size_t i
    key = copied(keys.loaded_key())
    for end in ends:
        keys.encoded.size = 0
        checked(keys, put_change(&keys.encoded, CHANGE_FULL_STATE, Dot(0, 0), 0, change.key))
        body = copied(buffer_slice(&keys.encoded)) + end.state(keys, change)
        if not _is_included(keys, body, change):
            continue
        end.context = {keys.theirs.rows[i].origin: keys.theirs.rows[i].context for i in range(keys.theirs.size)}
        withdraw_sweep()    # if the change was joined ahead, it was with the key as it is now
        change_parse(bytes_slice(body), &earlier)
        _merge_keeping_extended(conflicts, &earlier, ends, first)
        checked(keys, keys.load(SPACE_USER, bytes_slice(key)))
    return 0


cdef bint _is_included(Keyspace keys, bytes body, const Change* change) except -1:
    """Whether `body` is a valid state, and the loaded key and the state `change` together include it.

    If so, `keys.theirs` has its head.
    """
    cdef uint64_t newest = 0
    cdef Change earlier
    cdef Dot dot
    cdef size_t i
    if change_validate(bytes_slice(body), True, &newest) < 0:
        return False
    change_parse(bytes_slice(body), &earlier)
    load_their_head(keys, &earlier)
    for i in range(keys.theirs.size):
        dot = Dot(keys.theirs.rows[i].origin, keys.theirs.rows[i].context)
        if is_new_update(keys, dot) and not full_state_covers(change, dot):
            return False
    return True


cdef int _merge_keeping_extended(
    ExpiryConflicts conflicts, const Change* change, list ends, const Standing* first
) except -1:
    """Merge a change, and keep what those of `ends` that it brings remove if this store may have extended that."""
    cdef Keyspace keys = conflicts.keys
    cdef NewEnd end
    cdef Extension found, repair = None
    cdef bint is_state = change.flags & CHANGE_FULL_STATE
    extended = []
    for end in ends:
        if is_new_update(keys, end.dot) and (not is_state or full_state_covers(change, end.dot)):
            found = _extension_of(conflicts, end, first)
            if found is not None:
                repair = repair or found
                extended.append(end)
    if repair is None:
        return checked(keys, merge_change(keys, change))
    if not repair.content:
        repair.kind = head_kind(&keys.head) or repair.kind
    entries = repair.copy_entries(keys) if repair.kind and not TRAITS[repair.kind].rights else {}
    for end in extended:
        if keys.head.has_lifetimes:
            add_unseen_ttls(&repair.rivals, &keys.head.lifetimes.unseen, end.ttl)
        if is_state and dot_compare(end.ttl, repair.ttl) <= 0:
            _add_unseen_elements(keys, repair, end.state(keys, change), entries)
        if dot_compare(end.ttl, repair.ended) > 0:
            repair.ended = end.ttl
        repair.writers[end.dot.origin] = keys.clock.now_ms()
    for end in ends:
        _note_restart(repair, end.dot, end.cause, first.begun)
    checked(keys, merge_change(keys, change))
    checked(keys, keys.load(SPACE_USER, bytes_slice(repair.key)))
    if is_set_anew(keys, repair.kind):
        return 0    # a SET, which replaces value and TTL
    cdef Reader held = reader_of(buffer_slice(&keys.head.lifetimes.ends) if keys.head.has_lifetimes else empty_slice())
    cdef LifetimeEnd each
    while next_lifetime_end(&held, &each):
        _note_restart(repair, each.dot, each.cause, first.begun)
    repair.keep_removed(keys, entries, _seen_by(&keys.head, extended) if is_state else None)
    repair.is_watched = True
    return conflicts.keep_extension(repair)


cdef int _add_unseen_elements(Keyspace keys, Extension repair, bytes state, entries) except -1:
    """If an ended state has no head, add its elements to `entries` that have an update which the loaded key lacks."""
    cdef const Element* element = &keys.their_element
    cdef Reader r = reader_of(bytes_slice(state))
    cdef int kind = KIND_BITS if repair.kind == KIND_STRING else repair.kind
    cdef bint is_unseen = False
    cdef Part part
    cdef size_t i
    while part_next(&r, &part) == 1 and part.tag == PART_ELEMENT_STATE and part.kind in (kind, KIND_FIELD_TTL):
        if not _decodes_as_element(part.kind, part.name, part.value, &keys.their_element):
            break
        if part.kind == KIND_FIELD_TTL:     # of the field before it
            if is_unseen and ttl_deadline(element) > 0:
                repair.field_deadlines.put(copied(part.name), b"%d" % ttl_deadline(element))
            continue
        is_unseen = False
        for i in range(element.size):
            is_unseen |= is_new_update(keys, element.dots[i].dot)
        for i in range(element.row_count):
            is_unseen |= is_new_update(keys, Dot(element.rows[i].origin, element.rows[i].counter))
        if is_unseen:
            entries.put(copied(part.name), copied(part.value))
            repair.field_deadlines.discard(copied(part.name))
    return 0


cdef bint _decodes_as_element(int kind, Slice name, Slice stored, Element* into) noexcept nogil:
    cdef size_t i
    if not element_name_fits(kind, name) or element_decode(into, stored) < 0:
        return False
    for i in range(into.size):
        if not element_value_fits(kind, into.dots[i].value):
            return False
    return True


cdef int _note_restart(Extension repair, Dot end, int cause, Dot begun) except -1:
    if cause < OTHER_END and dot_compare(end, begun) > 0:
        repair.restarts[end.origin] = min(end.timestamp, repair.restarts.get(end.origin, end.timestamp))
    return 0


cdef dict _seen_by(const Head* head, list ends):
    """By origin, up to which timestamp these ends can have removed its writes. Origin 0 stands for all.

    A state brings them together with clients' later removals, which must hold.
    """
    cdef NewEnd end
    cdef int i
    if not head.has_lifetimes:
        return None
    cdef const UnseenTtls* resets = &head.lifetimes.unseen
    seen = {0: 0}
    for end in ends:
        if end.context is not None:
            context = end.context
        elif end.cause == OTHER_END:
            return None
        else:
            context = {resets.context[i].origin: resets.context[i].timestamp for i in range(resets.context_count)}
            context[0] = resets.seen_upto
        for origin, timestamp in context.items():
            if end.cause != OTHER_END or origin >> 16 == end.dot.origin >> 16:
                seen[origin] = max(timestamp, seen.get(origin, 0))
    return seen


cdef Extension _extension_of(ExpiryConflicts conflicts, NewEnd end, const Standing* first):
    """This store's candidate for an extension of the lifetime that `end` has ended, or None.

    `first` is from before the backlog. Whether another TTL overrules the candidate is decided after it.
    """
    cdef Keyspace keys = conflicts.keys
    cdef Extension repair = conflicts.find_extension()
    if end.cause == STATE_ONLY:
        return None
    if repair is not None and not repair.is_replaced(keys):
        # A refill drops only the TTLs that it has seen.
        if dot_compare(first.reset, repair.ttl) == 0 and dot_compare(first.refill_saw, end.ttl) < 0:
            return None
        if dot_compare(end.ttl, repair.ttl) < 0 or dot_compare(first.extension.dot, repair.ttl) <= 0:
            is_evicted = end.cause == KEY_EVICTION and repair.deadline
            return None if is_evicted or dot_compare(repair.begun, end.ttl) > 0 else repair
    if first.extension.dot.timestamp == 0 or has_passed(first.extension, keys.clock.now_ms()):
        return None
    if end.cause == KEY_EVICTION and first.extension.deadline:
        return None     # only a PERSIST prevents an eviction
    # The TTL is that of a later lifetime, or of another value.
    if dot_compare(first.ended, end.ttl) >= 0 or dot_compare(first.begun, end.ttl) > 0:
        return None
    if dot_compare(first.refill_saw, end.ttl) < 0:
        if dot_compare(first.reset, end.ttl) > 0 or dot_compare(first.reset, first.extension.dot) == 0:
            return None
    repair = begin_extension(keys)
    repair.is_recorded, repair.begun = True, first.begun
    repair.ttl, repair.deadline, repair.register = first.extension.dot, first.extension.deadline, first.value
    return None if repair.is_replaced(keys) else repair
