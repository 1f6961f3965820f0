"""Deriving the TTL entry of a local update; see lifetime_writes.pxd."""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.change cimport (
    ELEMENT_TOTAL, ELEMENT_WRITE, PART_CLEAR, PART_COUNTER, PART_DEADLINE_OVER, PART_EDIT, PART_ELEMENT, PART_EXPIRY,
    PART_FLOORS, PART_GUARD, PART_LIFETIME, PART_REGISTER, PART_REPLACEMENT, REGISTER_FOLD, REGISTER_TOMBSTONE, Change,
    Part, part_next, put_dot, put_lifetime_part, put_register_end,
)
from everwrite.crdt.clock cimport Dot, vector_covers
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport TRAITS, element_counts
from everwrite.crdt.state cimport (
    KIND_BITS, KIND_STRING, SPACE_USER, TTL_EVICTED, YIELD_MARK, Head, Lifetime, Row, TtlEntry, head_context,
    head_count, head_deadline, head_evicted, head_hides_writes, head_kind, register_deadline, row_live, rows_find,
)
from everwrite.crdt.ttl.lifetimes cimport (
    ADDS_ENTRY, BEGINS_VALUE, DROPS_HIDDEN, EMPTIES_KEY, KEEPS_TTL, REPLACES_ENTRIES, birth_of_value, has_creation_at,
    newest_added, timestamp_at,
)
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.conflicts cimport kinds_alive
from everwrite.keys.delete_wins cimport stamp_basis
from everwrite.keys.deltas cimport delta_begin, delta_end, takes_updates
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.hidden_writes cimport put_hidden_removals, put_outlasted_removals
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport Reader, Slice, buffer_slice, get_slice, get_u8, put_u8, reader_of, slice_equal
from everwrite.util.status cimport Status

cdef enum:
    EXPIRY_PART_BYTES = 9
    DATED_ELEMENTS_MAX = 32     # a larger collection counts as older than any TTL
    EMPTYING_REMOVALS_MAX = 64  # a change with more does not count as emptying the key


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
    Dot joined              # the creation that its run joins, and must not overtake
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


cdef bint may_share_lifetimes(Keyspace keys, Slice key) noexcept nogil:
    return keys.writes_lifetimes and (not _is_node(keys) or keys.is_shared(key))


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


cdef inline bint _may_end_with_ttl(const Change* change) noexcept nogil:
    cdef Slice parts = change.parts
    return parts.size >= EXPIRY_PART_BYTES and parts.data[parts.size - EXPIRY_PART_BYTES] == PART_EXPIRY


cdef inline bint _only_writes_elements(const Change* change) noexcept nogil:
    """Spares most updates the parsing of their parts. Registers and removals of the key come first, and a TTL last."""
    cdef Reader r = reader_of(change.parts)
    if get_u8(&r) != PART_ELEMENT or _may_end_with_ttl(change):
        return False
    get_u8(&r)      # the kind
    get_slice(&r)   # the name
    return get_u8(&r) & ELEMENT_WRITE


cdef void _read_intent(const Change* change, Intent* intent) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    memset(intent, 0, sizeof(Intent))
    intent.dot = change.dot
    intent.writes = _only_writes_elements(change)
    if intent.writes:
        return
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


cdef bint _empties_key(const Head* head, const Change* change) noexcept nogil:
    """Whether a change that adds nothing removes all elements. A command may name one twice."""
    cdef Slice names[EMPTYING_REMOVALS_MAX]
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef int kind = head_kind(head)
    cdef size_t at, distinct = 0
    while distinct < EMPTYING_REMOVALS_MAX and part_next(&r, &part) == 1:
        if part.tag == PART_CLEAR and part.kind >> kind & 1:
            return kind != KIND_STRING and kinds_alive(head) == 1
        if part.tag == PART_ELEMENT and part.kind == kind and element_counts(kind, part.name):
            at, names[distinct] = 0, part.name
            while not slice_equal(names[at], part.name):
                at += 1
            distinct += at == distinct
    return 0 < distinct == head_count(head, kind) and kinds_alive(head) == 1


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
    cdef uint64_t newest = max(newest_added(head).timestamp, 0 if head.tombstone else head.dot.timestamp)
    return min(max(timestamp_at(head_deadline(head)), newest + 1), timestamp)


cdef void _plan_ttl(Keyspace keys, int64_t deadline, LifetimePlan* plan) noexcept nogil:
    """Give the current lifetime a deadline; 0: none."""
    cdef const Lifetime* life = &keys.head.lifetime
    cdef int64_t before = head_deadline(&keys.head)
    cdef const TtlEntry* entry
    cdef size_t i
    plan.actions |= REPLACES_ENTRIES | ADDS_ENTRY
    plan.entry.until = deadline or INT64_MAX
    if not _may_get_other_writers(keys):
        plan.actions &= ~ADDS_ENTRY if deadline == 0 and life.cut == 0 else -1
        return
    plan.entry.since = min(life.since or _oldest_write(keys), plan.entry.since)
    plan.entry.follows_writes = _has_unstable_writes(keys)
    for i in range(keys.head.record.count if deadline else 0):
        entry = &keys.head.record.entries[i]
        if entry.is_first or (entry.is_creation and entry.dot.origin != keys.own_origin):
            plan.entry.is_first |= not _is_stable_dot(keys, entry.dot)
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
        plan.entry.basis = plan.entry.dot.timestamp     # the merge replaces it, so it need not be sent


cdef void _plan_start(Keyspace keys, LifetimePlan* plan) noexcept nogil:
    """Replace the entries of a key without a TTL by one that only keeps its earlier lifetimes hidden."""
    plan.actions = REPLACES_ENTRIES | ADDS_ENTRY * (plan.entry.cut != 0)
    plan.entry.since = min(keys.head.lifetime.since, plan.entry.since)


cdef void _plan_delete(Keyspace keys, const Intent* intent, LifetimePlan* plan) noexcept nogil:
    if head_deadline(&keys.head):
        # A delete that repeats the TTL leaves the entries to the updates that survive it.
        if not intent.gives_ttl and keys.head.has_record:
            plan.actions = REPLACES_ENTRIES | BEGINS_VALUE * _may_get_other_writers(keys)
    elif _has_creation(&keys.head):
        plan.actions = EMPTIES_KEY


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
    plan.entry.is_creation = not (plan.entry.until or intent.sets) and _may_get_other_writers(keys)
    if plan.entry.is_creation and head.size == 0:
        plan.entry.basis = 0    # it would only repeat the horizon
    if plan.born or plan.entry.cut or plan.entry.until or plan.entry.is_creation:
        plan.actions = REPLACES_ENTRIES | ADDS_ENTRY
    elif head.record.count or intent.ends_ttl:
        plan.actions = REPLACES_ENTRIES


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
    # A SET creates the key without an entry.
    cdef bint is_set = head.has_register and not (head.tombstone or head_deadline(head))
    cdef uint64_t awaited = head.dot.timestamp if is_set and not _is_stable_dot(keys, head.dot) else 0
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if entry.is_run:
            # A write must not pass for one of this origin's increments.
            outdates = intent.writes and entry.dot.origin == keys.own_origin and entry.written != entry.dot.timestamp
            awaited = max(awaited, entry.since) if entry.since > stable or outdates else awaited
        elif entry.dot.origin == keys.own_origin and entry.is_creation and (intent.writes or not head.collection_count):
            continue    # only its increments can end with a TTL that it has missed, and for a string that TTL says so
        elif (entry.until != 0 if life.deadline else entry.is_creation) and not _is_stable_dot(keys, entry.dot):
            awaited = max(awaited, entry.dot.timestamp)
    return awaited


cdef void _plan_run(Keyspace keys, const Intent* intent, uint64_t awaited, LifetimePlan* plan) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef const TtlEntry* entry
    cdef const TtlEntry* before = NULL
    cdef TtlEntry* run = &plan.entry
    cdef uint64_t own_creation = 0, previous = head_context(head, keys.own_origin)
    cdef Dot creation = Dot(0, 0)
    cdef size_t i
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        if entry.is_creation and entry.dot.timestamp > creation.timestamp:
            creation = entry.dot
        if entry.dot.origin == keys.own_origin:
            own_creation = entry.dot.timestamp if entry.is_creation else own_creation
            before = entry if entry.is_run else before
    plan.actions, run.is_run, run.spare = ADDS_ENTRY, True, head_deadline(head)
    run.since, run.cut, run.basis = awaited or creation.timestamp, 0, run.dot.timestamp
    if not intent.writes:
        run.written = before.written if before != NULL else previous if 0 < own_creation < previous else 0
    if run.spare or own_creation or not creation.timestamp:
        return
    run.cut, run.basis, plan.joined = run.dot.timestamp, creation.timestamp, creation
    if before != NULL and before.cut and has_creation_at(head, before.basis):
        run.cut, run.basis, plan.joined = before.cut, before.basis, Dot(0, 0)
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
    if keys.head.record.count == 1 and keys.head.size == 1 and keys.head.collection_count == 0:
        return False    # nor does the fast path drop the creation of a counter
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
    if not has_other_writers(keys):
        return
    cdef uint64_t awaited = _awaited_entry(keys, intent, stamp_basis(keys, buffer_slice(&keys.key), False))
    if awaited or keys.head.lifetime.outlasted:
        _plan_run(keys, intent, awaited, plan)
    elif _has_only_spent_entries(keys):
        plan.actions = REPLACES_ENTRIES


cdef int _put_plan(Keyspace keys, const LifetimePlan* plan) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef bint lists = plan.lists_entries and plan.actions & REPLACES_ENTRIES
    cdef bint lists_register = lists and register_deadline(head) != 0
    cdef size_t i, count = _count_foreign_entries(keys) if lists or plan.actions == EMPTIES_KEY else 0
    cdef uint64_t stable = stamp_basis(keys, buffer_slice(&keys.key), False) if lists else 0
    cdef Dot seen
    cdef int status
    status = put_lifetime_part(&keys.delta, plan.actions, plan.born, &plan.entry, stable, count + lists_register)
    for i in range(head.record.count if count else 0):
        seen = head.record.entries[i].dot
        if plan.actions == EMPTIES_KEY and head.record.entries[i].is_creation:
            seen.timestamp = head.record.entries[i].written
        if seen.origin != keys.own_origin:
            status = status or put_dot(&keys.delta, seen)
    if lists_register:
        status = status or put_dot(&keys.delta, head.dot if head.has_missed_ttl else head.expiry_dot)
    if plan.joined.timestamp:
        return status or put_u8(&keys.delta, PART_GUARD) or put_u8(&keys.delta, 1) or put_dot(&keys.delta, plan.joined)
    return status


cdef inline bint _may_need_lifetime(Keyspace keys, const Change* change) noexcept nogil:
    """False for most updates of keys without a TTL. One that is set comes last, or with a register."""
    if keys.head.has_record or keys.head.has_expiry or keys.head.size > (head_kind(&keys.head) != 0):
        return True
    if (keys.head.size and keys.head.rows[0].origin != keys.own_origin) or _has_unrecorded_birth(keys):
        return True
    if not head_kind(&keys.head) and _may_get_other_writers(keys):
        return True
    return _may_end_with_ttl(change) or (change.parts.size and change.parts.data[0] == PART_REGISTER)


cdef inline bint _is_own_update(Keyspace keys, const Intent* intent) noexcept nogil:
    """Spares most writes the plan: the key has only this origin's TTL or unstable creation, which stays as it is."""
    cdef const Head* head = &keys.head
    cdef const TtlEntry* entry = head.record.entries
    if head.record.count != 1 or entry.dot.origin != keys.own_origin or head.has_register or not head_kind(head):
        return False
    if intent.removes or intent.sets or intent.gives_ttl or intent.ends_ttl or intent.replaces or head.has_expiry:
        return False
    if entry.is_creation:
        return intent.writes and not _is_stable_dot(keys, entry.dot)
    return intent.dot.timestamp < timestamp_at(head.lifetime.deadline) and not head.lifetime.is_late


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
    if adds and _is_own_update(keys, &intent):
        return Status.OK
    memset(&plan, 0, sizeof(plan))
    plan.lists_entries, plan.entry.dot, plan.entry.cut = True, change.dot, head.lifetime.cut
    plan.entry.since = plan.entry.basis = plan.entry.written = change.dot.timestamp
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
    elif _has_creation(head) and not head_deadline(head) and _empties_key(head, change):
        plan.actions = EMPTIES_KEY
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
