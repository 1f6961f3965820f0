"""Deriving the TTL entry of a local update; see lifetime_writes.pxd."""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.change cimport (
    ELEMENT_TOTAL, ELEMENT_WRITE, PART_CLEAR, PART_COUNTER, PART_DEADLINE_OVER, PART_EDIT, PART_ELEMENT, PART_EXPIRY,
    PART_FLOORS, PART_LIFETIME, PART_REGISTER, PART_REPLACEMENT, REGISTER_FOLD, REGISTER_TOMBSTONE, Change, Part,
    part_next, put_dot, put_register_end,
)
from everwrite.crdt.clock cimport Dot, vector_covers
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    KIND_BITS, KIND_STRING, SPACE_USER, TTL_EVICTED, YIELD_MARK, Head, Lifetime, Row, TtlEntry, head_context,
    head_count, head_deadline, head_evicted, head_hides_writes, head_kind, register_deadline, row_live, rows_find,
)
from everwrite.crdt.ttl.lifetimes cimport (
    ADDS_ENTRY, BEGINS_VALUE, DROPS_HIDDEN, KEEPS_TTL, REPLACES_ENTRIES, birth_of_value, has_creation_at,
    newest_addition, permanent_from, put_ttl_entry, timestamp_at,
)
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.delete_wins cimport stamp_basis
from everwrite.keys.deltas cimport delta_begin, delta_end, takes_updates
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.hidden_writes cimport put_hidden_removals, put_outlasted_removals
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport Reader, Slice, buffer_slice, put_slice, put_u8, put_varint, reader_of
from everwrite.util.status cimport Status

cdef enum:
    EXPIRY_PART_BYTES = 9
    DATED_ELEMENTS_MAX = 32     # a larger collection counts as older than any TTL


cdef struct Intent:
    # What the other parts of a delta do.
    Dot dot
    bint sets               # the register, as SET does
    bint folds              # bit writes into the register
    bint deletes
    bint replaces
    bint writes             # an element
    bint counts             # it increments the string or an element
    bint removes
    bint sets_sibling
    bint ends_ttl
    bint gives_ttl
    bint evicts
    bint is_finished        # it has its PART_LIFETIME
    int64_t deadline        # that it gives; 0: none


cdef struct LifetimePlan:
    int actions             # each a `LifetimeAction`
    bint lists_entries      # it replaces the entries of other origins, too
    bint removes_hidden
    uint64_t born
    TtlEntry entry


cdef inline bint _is_node(Keyspace keys) noexcept nogil:
    return keys.region_count != 0 or keys.has_other_regions


cdef bint _has_other_writers_of(Keyspace keys, Slice key) noexcept nogil:
    cdef size_t i
    if _is_node(keys):
        return keys.is_shared(key)
    for i in range(keys.applied.size):
        if keys.applied.dots[i].origin >> 16 != keys.own_origin >> 16:
            return True
    return False


cdef bint has_other_writers(Keyspace keys) noexcept nogil:
    return _has_other_writers_of(keys, keys.loaded_key())


cdef bint shares_lifetimes(Keyspace keys, Slice key) noexcept nogil:
    return keys.writes_lifetimes and _has_other_writers_of(keys, key)


cdef inline bint _may_get_other_writers(Keyspace keys) noexcept nogil:
    """An embedded store cannot know whom it will meet."""
    return not _is_node(keys) or keys.is_shared(keys.loaded_key())


cdef bint may_share_lifetimes(Keyspace keys) noexcept nogil:
    return keys.writes_lifetimes and _may_get_other_writers(keys)


cdef inline bint _writes_entries(Keyspace keys) noexcept nogil:
    # A key that has a record shows that the cluster has been finalized.
    return keys.key.data[0] == SPACE_USER and (keys.writes_lifetimes or keys.head.has_record)


cdef bint hides_expired_content(Keyspace keys) noexcept nogil:
    if not keys.expired or head_deadline(&keys.head) == 0 or head_evicted(&keys.head):
        return False
    # An ordered write may take a lock, so it gets a new basis. A late delete would then defeat this origin's hidden
    # writes only at some replicas.
    cdef const Row* own = rows_find(keys.head.rows, keys.head.size, keys.own_origin)
    if own != NULL and own.basis & YIELD_MARK and keys.yields_in(keys.loaded_key()):
        if not _is_stable_dot(keys, Dot(own.origin, own.context)):
            return False
    return _writes_entries(keys) and has_other_writers(keys)


cdef void _read_intent(const Change* change, Intent* intent) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    memset(intent, 0, sizeof(Intent))
    intent.dot = change.dot
    while part_next(&r, &part) == 1:
        if part.tag == PART_ELEMENT:
            intent.counts |= part.flags & ELEMENT_TOTAL != 0
            intent.writes |= part.flags & ELEMENT_WRITE != 0
            intent.sets_sibling |= part.flags != 0 and TRAITS[part.kind].replaced
        elif part.tag == PART_COUNTER:
            intent.counts = True
        elif part.tag == PART_EXPIRY:
            intent.gives_ttl, intent.deadline, intent.evicts = True, part.deadline, part.flags & TTL_EVICTED != 0
        intent.sets |= part.tag == PART_EDIT or (part.tag == PART_REGISTER and part.flags == 0)
        intent.folds |= part.tag == PART_REGISTER and part.flags == REGISTER_FOLD
        intent.deletes |= part.tag == PART_REGISTER and part.flags == REGISTER_TOMBSTONE
        intent.removes |= part.tag == PART_CLEAR or part.tag == PART_FLOORS or part.tag == PART_REGISTER
        intent.replaces |= part.tag == PART_REPLACEMENT
        intent.ends_ttl |= part.tag == PART_DEADLINE_OVER
        intent.is_finished |= part.tag == PART_LIFETIME


cdef inline bint _is_stable_dot(Keyspace keys, Dot dot) noexcept nogil:
    return vector_covers(keys.key_horizon(), dot.origin, dot.timestamp)


cdef uint64_t _newest_unstable_update(Keyspace keys) noexcept nogil:
    cdef uint64_t newest = 0
    cdef size_t i
    for i in range(keys.head.size):
        if not _is_stable_dot(keys, Dot(keys.head.rows[i].origin, keys.head.rows[i].context)):
            newest = max(newest, keys.head.rows[i].context)
    return newest


cdef bint _has_unstable_writes(Keyspace keys) noexcept nogil:
    """Whether other stores may lack an update of the key by this origin that did not just set the TTL."""
    cdef uint64_t updated = head_context(&keys.head, keys.own_origin)
    cdef const TtlEntry* entry
    cdef size_t i
    for i in range(keys.head.record.count):
        entry = &keys.head.record.entries[i]
        if entry.dot.origin == keys.own_origin and entry.dot.timestamp == updated:
            if entry.until and not entry.follows_writes:
                return False
    return not _is_stable_dot(keys, Dot(keys.own_origin, updated))


cdef bint _has_creation(const Head* head) noexcept nogil:
    cdef size_t i
    for i in range(head.record.count):
        if head.record.entries[i].is_creation:
            return True
    return False


cdef size_t _count_foreign_entries(Keyspace keys) noexcept nogil:
    cdef size_t i, count = 0
    for i in range(keys.head.record.count):
        count += keys.head.record.entries[i].dot.origin != keys.own_origin
    return count


cdef uint64_t _oldest_in(const Row* rows, size_t size, uint64_t oldest) noexcept nogil:
    cdef size_t i
    for i in range(size):
        oldest = min(oldest, rows[i].counter) if row_live(&rows[i]) else oldest
    return oldest


cdef uint64_t _oldest_write(Keyspace keys) noexcept nogil:
    """The timestamp since which the key is known to exist. Too low a one only keeps more, so errors give 1."""
    cdef const Head* head = &keys.head
    cdef uint64_t oldest = head.dot.timestamp if head.has_register and not head.tombstone else UINT64_MAX
    cdef int _n, kind = head_kind(head)
    cdef Walk walk
    cdef Slice name
    cdef size_t i
    oldest = _oldest_in(head.rows, head.size, oldest)
    kind = KIND_BITS if kind == KIND_STRING else kind
    if not 0 < head_count(head, kind) <= DATED_ELEMENTS_MAX:
        return 1 if head_count(head, kind) else oldest
    cdef int status = keys.walk_elements(kind, &walk)
    walk.now_ms = live_elements_view(kind)
    for _n in range(DATED_ELEMENTS_MAX):
        if status < 0 or (status := walk_next(&walk, keys.lsm, &name)) <= 0:
            break
        status = walk_element(&walk, keys.lsm, &keys.element)
        oldest = _oldest_in(keys.element.rows, keys.element.row_count, oldest)
        for i in range(keys.element.size):
            oldest = min(oldest, keys.element.dots[i].dot.timestamp)
    walk_free(&walk, keys.lsm)
    return 1 if status < 0 else oldest


cdef uint64_t _cut_of_expired(const Head* head, uint64_t timestamp) noexcept nogil:
    """The cut that hides all of an expired key. A clock that is ahead may have dated some writes after the deadline."""
    cdef uint64_t newest = max(newest_addition(head), 0 if head.tombstone else head.dot.timestamp)
    return min(max(timestamp_at(head_deadline(head)), newest + 1), timestamp)


cdef void _plan_ttl(Keyspace keys, int64_t deadline, LifetimePlan* plan) noexcept nogil:
    """Give the current lifetime a deadline; 0: none."""
    cdef const Lifetime* life = &keys.head.lifetime
    cdef int64_t before = head_deadline(&keys.head)
    plan.actions |= REPLACES_ENTRIES | ADDS_ENTRY
    plan.entry.until = deadline or INT64_MAX
    if not _may_get_other_writers(keys):
        plan.actions &= ~ADDS_ENTRY if deadline == 0 and life.cut == 0 else -1
        return
    plan.entry.since = min(life.since or _oldest_write(keys), plan.entry.since)
    plan.entry.follows_writes = _has_unstable_writes(keys)
    # Whoever misses this entry may go on writing under the longer TTL.
    if max(before, life.spare) > plan.entry.until:
        plan.entry.spare = max(before, life.spare)


cdef void _plan_value(Keyspace keys, const Intent* intent, LifetimePlan* plan) noexcept nogil:
    """A SET or a replacement, whose TTL is its own."""
    cdef const Head* head = &keys.head
    cdef bint is_shared = _may_get_other_writers(keys)
    plan.removes_hidden = True
    # Consensus has ordered a SERIAL write after all older TTLs, seen or not.
    cdef bint may_keep = intent.sets and not (keys.expired or keys.is_serial)
    if may_keep and intent.deadline and intent.deadline == head_deadline(head):
        _plan_ttl(keys, intent.deadline, plan)
        if is_shared:
            plan.actions |= KEEPS_TTL
            plan.born = birth_of_value(head)
        return
    # A plain SET makes other TTLs stale without naming them, so it does not wait for a third region's log.
    plan.lists_entries = not is_shared or intent.replaces or keys.yields_in(keys.loaded_key()) or _has_creation(head)
    plan.entry.until, plan.entry.cut = intent.deadline, 0
    if keys.expired and takes_updates(keys) and has_other_writers(keys):
        plan.entry.cut = _cut_of_expired(head, intent.dot.timestamp)
    plan.actions = REPLACES_ENTRIES * (head_deadline(head) != 0 or head.record.count != 0)
    if plan.entry.until or plan.entry.cut:
        plan.actions = REPLACES_ENTRIES | ADDS_ENTRY
    if is_shared and (plan.actions & ADDS_ENTRY or _count_foreign_entries(keys) or intent.replaces):
        plan.actions |= BEGINS_VALUE


cdef void _plan_start(Keyspace keys, LifetimePlan* plan) noexcept nogil:
    """Replace the entries of a key without a TTL by one that only keeps its earlier lifetimes hidden."""
    plan.actions = REPLACES_ENTRIES | ADDS_ENTRY * (plan.entry.cut != 0)
    plan.entry.since = min(keys.head.lifetime.since, plan.entry.since)


cdef void _plan_delete(Keyspace keys, const Intent* intent, LifetimePlan* plan) noexcept nogil:
    cdef size_t i
    if head_deadline(&keys.head):
        # A delete that repeats the TTL leaves the entries to the updates that survive it.
        if not intent.gives_ttl and keys.head.has_record:
            plan.actions = REPLACES_ENTRIES | BEGINS_VALUE * _may_get_other_writers(keys)
    elif _has_creation(&keys.head):
        # A deleted creation must not make a concurrent one permanent. But survivors need the TTLs that it outlasts.
        for i in range(keys.head.record.count):
            if keys.head.record.entries[i].until:
                return
        _plan_start(keys, plan)


cdef void _plan_removal(Keyspace keys, const Intent* intent, LifetimePlan* plan) noexcept nogil:
    """The removal of an expired key. Unless it is stable, concurrent updates must end with the key."""
    plan.actions, plan.removes_hidden = REPLACES_ENTRIES | ADDS_ENTRY, intent.removes
    plan.entry.is_removal = True
    if keys.expired and _may_get_other_writers(keys):
        plan.entry.cut = _cut_of_expired(&keys.head, intent.dot.timestamp)


cdef void _plan_creation(Keyspace keys, const Intent* intent, LifetimePlan* plan) noexcept nogil:
    """The first write of a key that is missing, empty or expired."""
    cdef const Head* head = &keys.head
    cdef bint has_expired = keys.expired and intent.ends_ttl
    cdef bint was_removed = head.record.count != 0 and head.record.entries[head.record.count - 1].is_removal
    # Siblings share one TTL, so one without any must keep the key.
    plan.entry.until = intent.deadline or (INT64_MAX if intent.sets_sibling and intent.gives_ttl else 0)
    if has_expired and _may_get_other_writers(keys):
        plan.entry.cut = _cut_of_expired(head, intent.dot.timestamp)
    if (head_evicted(head) or not (has_expired and head_kind(head))) and not was_removed and has_other_writers(keys):
        # A client or an eviction has emptied the key, and a concurrent TTL was meant for the old content.
        plan.born = _newest_unstable_update(keys)
    if plan.born:
        plan.entry.basis, plan.removes_hidden = intent.dot.timestamp, True
    plan.entry.is_creation = not (plan.entry.until or intent.sets) and has_other_writers(keys)
    if plan.born or plan.entry.cut or plan.entry.until or plan.entry.is_creation:
        plan.actions = REPLACES_ENTRIES | ADDS_ENTRY
    elif head.record.count or intent.ends_ttl:
        plan.actions = REPLACES_ENTRIES


cdef uint64_t _unrecorded_creation(Keyspace keys, uint64_t stable) noexcept nogil:
    """The timestamp of an unstable creation without an entry, or 0: a SET, or one by a store that had no peer."""
    cdef const Head* head = &keys.head
    if head.has_register and not head.tombstone:
        return 0 if _is_stable_dot(keys, head.dot) else head.dot.timestamp
    if _is_node(keys) or head.has_register or head.lifetime.end:
        return 0
    # After its first write, this store goes by its own run.
    if not _is_stable_dot(keys, Dot(keys.own_origin, head_context(head, keys.own_origin))):
        return 0
    cdef uint64_t oldest = _oldest_write(keys) if _newest_unstable_update(keys) else 0
    return oldest if oldest > stable else 0


cdef uint64_t _awaited_entry(Keyspace keys, const Intent* intent, uint64_t stable) noexcept nogil:
    """The timestamp of a creation or TTL that a write builds on, and that a replica may lack; or 0.

    This store has all updates up to `stable`.
    """
    cdef const Head* head = &keys.head
    cdef const Lifetime* life = &head.lifetime
    cdef const TtlEntry* entry
    cdef bint outdates
    cdef size_t i
    # Every replica gets this origin's own TTL before the write.
    if life.dot.origin == keys.own_origin and life.deadline and not life.is_late:
        return 0
    cdef uint64_t awaited = 0 if head_deadline(head) else _unrecorded_creation(keys, stable)
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if entry.is_run:
            # A write must not pass for one of this origin's increments.
            outdates = intent.writes and entry.dot.origin == keys.own_origin and entry.written != entry.dot.timestamp
            awaited = max(awaited, entry.since) if entry.since > stable or outdates else awaited
        elif entry.dot.origin == keys.own_origin and entry.is_creation and intent.writes:
            continue    # only a creator's increments can end with a TTL that it has missed
        elif (entry.until != 0 if life.deadline else entry.is_creation) and not _is_stable_dot(keys, entry.dot):
            awaited = max(awaited, entry.dot.timestamp)
    return awaited


cdef void _plan_run(Keyspace keys, const Intent* intent, uint64_t awaited, LifetimePlan* plan) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef const TtlEntry* entry
    cdef const TtlEntry* before = NULL
    cdef TtlEntry* run = &plan.entry
    cdef uint64_t creation = 0, own_creation = 0, reported = 0, previous = head_context(head, keys.own_origin)
    cdef size_t i
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if entry.is_creation:
            creation = max(creation, entry.dot.timestamp)
            own_creation = entry.dot.timestamp if entry.dot.origin == keys.own_origin else own_creation
        elif entry.is_run:
            reported = max(reported, entry.basis if entry.cut else 0)     # it may have overtaken its creation
            before = entry if entry.dot.origin == keys.own_origin else before
    plan.actions, run.is_run, run.spare = ADDS_ENTRY, True, head_deadline(head)
    run.since, run.cut, run.basis, run.written = awaited or creation, 0, run.dot.timestamp, run.dot.timestamp
    if not intent.writes:
        run.written = before.written if before != NULL else previous if 0 < own_creation < previous else 0
    if run.spare or own_creation or not (creation or reported):
        return
    run.cut, run.basis = run.dot.timestamp, creation or reported
    if before != NULL and before.cut and has_creation_at(head, before.basis):
        run.cut, run.basis = before.cut, before.basis
    elif before != NULL and before.cut and not head.lifetime.outlasted:
        run.cut = before.cut


cdef bint _has_only_spent_entries(Keyspace keys) noexcept nogil:
    """Whether a key that never had a TTL is known to all. Compaction does not reach one that is written constantly."""
    cdef const TtlEntry* entry
    cdef size_t i
    for i in range(keys.head.record.count):
        entry = &keys.head.record.entries[i]
        if not ((entry.is_run or (entry.is_creation and entry.cut == 0)) and _is_stable_dot(keys, entry.dot)):
            return False
    return keys.head.record.count != 0 and not head_deadline(&keys.head)


cdef inline bint _has_unrecorded_birth(Keyspace keys) noexcept nogil:
    """Whether only the register tells which TTLs are stale. A fold, or a delete that updates survive, ends that."""
    return birth_of_value(&keys.head) > keys.head.record.born and has_other_writers(keys)


cdef void _plan_update(Keyspace keys, const Intent* intent, LifetimePlan* plan) noexcept nogil:
    """A write of a key that exists, which says nothing of the TTL."""
    cdef int64_t deadline = head_deadline(&keys.head)
    if deadline and keys.head.has_record and intent.dot.timestamp >= timestamp_at(deadline):
        _plan_ttl(keys, deadline, plan)     # or it would pass for a write that has missed the TTL
        return
    if not (keys.head.record.count or has_other_writers(keys)):
        return
    cdef uint64_t awaited = _awaited_entry(keys, intent, stamp_basis(keys, buffer_slice(&keys.key), False))
    if awaited or (keys.head.lifetime.outlasted and permanent_from(&keys.head, keys.own_origin) == UINT64_MAX):
        _plan_run(keys, intent, awaited, plan)
    elif _has_only_spent_entries(keys):
        plan.actions = REPLACES_ENTRIES


cdef int _put_plan(Keyspace keys, const LifetimePlan* plan) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef bint lists = plan.lists_entries and plan.actions & REPLACES_ENTRIES
    cdef bint lists_register = lists and register_deadline(head) != 0
    cdef size_t i, count = _count_foreign_entries(keys) if lists else 0
    keys.encoded.size = 0
    cdef int status = put_ttl_entry(&keys.encoded, &plan.entry) if plan.actions & ADDS_ENTRY else Status.OK
    cdef uint64_t stable = stamp_basis(keys, buffer_slice(&keys.key), False) if lists else 0
    if 1 < stable < plan.entry.dot.timestamp:
        status = status or put_varint(&keys.encoded, plan.entry.dot.timestamp - stable)
    status = status or put_u8(&keys.delta, PART_LIFETIME) or put_u8(&keys.delta, <uint8_t>plan.actions)
    status = status or put_varint(&keys.delta, plan.born) or put_slice(&keys.delta, buffer_slice(&keys.encoded))
    status = status or put_varint(&keys.delta, count + lists_register)
    for i in range(head.record.count if lists else 0):
        if head.record.entries[i].dot.origin != keys.own_origin:
            status = status or put_dot(&keys.delta, head.record.entries[i].dot)
    if lists_register:
        status = status or put_dot(&keys.delta, head.dot if head.has_missed_ttl else head.expiry_dot)
    return status


cdef inline bint _may_need_lifetime(Keyspace keys, const Change* change) noexcept nogil:
    """Spares most updates of keys without a TTL the parsing of their parts. A TTL comes last, or with a register."""
    cdef size_t size = change.parts.size
    if keys.head.has_record or keys.head.has_expiry or keys.head.size > (head_kind(&keys.head) != 0):
        return True
    if (keys.head.size and keys.head.rows[0].origin != keys.own_origin) or _has_unrecorded_birth(keys):
        return True
    if not head_kind(&keys.head) and has_other_writers(keys):
        return True
    return size >= EXPIRY_PART_BYTES and (
        change.parts.data[0] == PART_REGISTER or change.parts.data[size - EXPIRY_PART_BYTES] == PART_EXPIRY
    )


cdef int put_lifetime(Keyspace keys, const Change* change) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef LifetimePlan plan
    cdef Intent intent
    if not (_writes_entries(keys) and _may_need_lifetime(keys, change)):
        return Status.OK
    _read_intent(change, &intent)
    if intent.is_finished:
        return Status.OK
    cdef bint adds = intent.sets or intent.writes or intent.counts
    memset(&plan, 0, sizeof(plan))
    plan.lists_entries, plan.entry.dot, plan.entry.cut = True, change.dot, head.lifetime.cut
    plan.entry.since = plan.entry.basis = change.dot.timestamp
    plan.removes_hidden = intent.deletes
    if _may_get_other_writers(keys):
        plan.entry.basis = min(_seen_births(keys), change.dot.timestamp)

    if intent.ends_ttl and not adds:
        _plan_removal(keys, &intent, &plan)
    elif intent.replaces or (intent.sets and not intent.ends_ttl):
        _plan_value(keys, &intent, &plan)
    elif intent.deletes and not adds:
        _plan_delete(keys, &intent, &plan)
    elif adds and (intent.ends_ttl or not head_kind(head)):
        _plan_creation(keys, &intent, &plan)
        plan.actions |= BEGINS_VALUE * intent.sets
    elif intent.gives_ttl:
        _plan_ttl(keys, intent.deadline, &plan)
        plan.entry.is_evicted = intent.evicts
    elif adds:
        _plan_update(keys, &intent, &plan)
    if (intent.folds or (adds and not (intent.sets or intent.ends_ttl))) and _has_unrecorded_birth(keys):
        plan.born = max(plan.born, birth_of_value(head))

    cdef int status = Status.OK
    if plan.removes_hidden and head_hides_writes(head):
        status = _put_hidden_parts(keys, not (intent.sets or intent.deletes))
    if plan.actions or plan.born or (head.has_record and intent.gives_ttl and not register_deadline(head)):
        status = status or _put_plan(keys, &plan)
    return status


cdef uint64_t _seen_births(Keyspace keys) noexcept nogil:
    """A timestamp up to which this store has seen the values of the loaded key, also those that it has collected."""
    cdef const Head* head = &keys.head
    cdef uint64_t basis = max(stamp_basis(keys, buffer_slice(&keys.key), True), head.lifetime.basis)
    return max(basis, head.rank or head.dot.timestamp) if head.has_register else basis


cdef int _put_hidden_parts(Keyspace keys, bint with_register) noexcept nogil:
    cdef bint ends = with_register and keys.head.hides_register
    return (put_register_end(&keys.delta, &keys.head) if ends else <int>Status.OK) or put_hidden_removals(keys)


cdef void _plan_end_of_set(Keyspace keys, LifetimePlan* plan) noexcept nogil:
    """The entries that a hidden SET has made stale must not apply once it is gone."""
    cdef int64_t deadline = head_deadline(&keys.head)
    cdef const TtlEntry* entry
    cdef size_t i
    plan.born = birth_of_value(&keys.head)
    for i in range(keys.head.record.count if deadline or keys.head.lifetime.is_late else 0):
        entry = &keys.head.record.entries[i]
        if entry.basis < plan.born and (entry.is_creation or entry.follows_writes):
            plan.lists_entries = True
            if deadline:
                _plan_ttl(keys, deadline, plan)
            else:
                _plan_start(keys, plan)
            return


cdef int drop_expired_writes(Keyspace keys) noexcept nogil:
    cdef LifetimePlan plan
    cdef int status = delta_begin(keys)
    memset(&plan, 0, sizeof(plan))
    plan.actions, plan.entry.cut = DROPS_HIDDEN, keys.head.lifetime.cut
    plan.entry.dot = Dot(keys.own_origin, keys.clock.last)
    plan.entry.since = plan.entry.basis = keys.clock.last
    if keys.head.hides_register:
        _plan_end_of_set(keys, &plan)
    if head_hides_writes(&keys.head):
        status = status or _put_hidden_parts(keys, True)
    else:
        plan.lists_entries, status = True, status or put_outlasted_removals(keys)
        _plan_start(keys, &plan)
    return status or _put_plan(keys, &plan) or delta_end(keys)
