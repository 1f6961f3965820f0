"""Deriving the TTL entry of a local update; see lifetime_writes.pxd."""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.change cimport (
    ELEMENT_TOTAL, PART_COUNTER, PART_DEADLINE_OVER, PART_EDIT, PART_ELEMENT, PART_EXPIRY, PART_LIFETIME, PART_REGISTER,
    PART_REPLACEMENT, REGISTER_FOLD, REGISTER_TOMBSTONE, Change, Part, change_parse, part_next, put_dot,
    put_register_end,
)
from everwrite.crdt.clock cimport Dot, vector_covers
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    KIND_BITS, KIND_STRING, SPACE_USER, TTL_EVICTED, YIELD_MARK, Head, Lifetime, Row, TtlEntry, head_context,
    head_count, head_deadline, head_evicted, head_hides_writes, head_kind, register_deadline, row_live, rows_find,
)
from everwrite.crdt.ttl.lifetimes cimport (
    ADDS_ENTRY, BEGINS_VALUE, DROPS_HIDDEN, KEEPS_TTL, REPLACES_ENTRIES, birth_of_value, find_ttl_entry,
    is_counting_mark, newest_addition, put_ttl_entry, timestamp_at,
)
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.delete_wins cimport stamp_basis
from everwrite.keys.deltas cimport delta_begin, delta_end, takes_updates
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.hidden_writes cimport put_hidden_removals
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
    bint counts_string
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


cdef bint has_other_writers(Keyspace keys) noexcept nogil:
    cdef size_t i
    if _is_node(keys):
        return keys.is_shared(keys.loaded_key())
    for i in range(keys.applied.size):
        if keys.applied.dots[i].origin >> 16 != keys.own_origin >> 16:
            return True
    return False


cdef inline bint _may_get_other_writers(Keyspace keys) noexcept nogil:
    """An embedded store cannot know whom it will meet."""
    return not _is_node(keys) or keys.is_shared(keys.loaded_key())


cdef inline bint _writes_entries(Keyspace keys) noexcept nogil:
    # A key that has a record shows that the cluster has been finalized.
    return keys.key.data[0] == SPACE_USER and (keys.writes_lifetimes or keys.head.has_record)


cdef bint hides_expired_content(Keyspace keys) noexcept nogil:
    if not keys.expired or head_deadline(&keys.head) == 0 or head_evicted(&keys.head):
        return False
    # The write ends this origin's yielding, so a late delete would defeat its hidden writes only at some replicas.
    cdef const Row* own = rows_find(keys.head.rows, keys.head.size, keys.own_origin)
    if own != NULL and own.basis & YIELD_MARK and not vector_covers(keys.key_horizon(), own.origin, own.context):
        return False
    return _writes_entries(keys) and has_other_writers(keys)


cdef void _read_intent(const Change* change, Intent* intent) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    memset(intent, 0, sizeof(Intent))
    intent.dot = change.dot
    while part_next(&r, &part) == 1:
        if part.tag == PART_ELEMENT:
            intent.counts |= part.flags == ELEMENT_TOTAL
            intent.writes |= part.flags != 0 and part.flags != ELEMENT_TOTAL
            intent.sets_sibling |= part.flags != 0 and TRAITS[part.kind].replaced
        elif part.tag == PART_COUNTER:
            intent.counts = intent.counts_string = True
        elif part.tag == PART_EXPIRY:
            intent.gives_ttl, intent.deadline, intent.evicts = True, part.deadline, part.flags & TTL_EVICTED != 0
        intent.sets |= part.tag == PART_EDIT or (part.tag == PART_REGISTER and part.flags == 0)
        intent.folds |= part.tag == PART_REGISTER and part.flags == REGISTER_FOLD
        intent.deletes |= part.tag == PART_REGISTER and part.flags == REGISTER_TOMBSTONE
        intent.replaces |= part.tag == PART_REPLACEMENT
        intent.ends_ttl |= part.tag == PART_DEADLINE_OVER
        intent.is_finished |= part.tag == PART_LIFETIME


cdef uint64_t _newest_unstable_update(Keyspace keys, uint64_t except_origin) noexcept nogil:
    cdef uint64_t newest = 0
    cdef const Row* row
    cdef size_t i
    for i in range(keys.head.size):
        row = &keys.head.rows[i]
        if row.origin != except_origin and not vector_covers(keys.key_horizon(), row.origin, row.context):
            newest = max(newest, row.context)
    return newest


cdef bint _has_unstable_writes(Keyspace keys) noexcept nogil:
    """Whether other stores may lack an update of the key by this origin that did not just set the TTL."""
    cdef uint64_t updated = head_context(&keys.head, keys.own_origin)
    cdef const TtlEntry* own = find_ttl_entry(&keys.head, keys.own_origin)
    if vector_covers(keys.key_horizon(), keys.own_origin, updated):
        return False
    return own == NULL or own.dot.timestamp < updated or own.until == 0 or own.follows_writes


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
    cdef const TtlEntry* seen
    cdef int64_t before = head_deadline(&keys.head)
    cdef size_t i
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
    for i in range(keys.head.record.count if life.ends_late_writes else 0):
        seen = &keys.head.record.entries[i]
        if seen.ends_late_writes and not vector_covers(keys.key_horizon(), seen.dot.origin, seen.dot.timestamp):
            plan.entry.ends_late_writes = True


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
    # A plain SET makes other entries stale without naming them, so it never waits for a third region's log.
    plan.lists_entries = not is_shared or intent.replaces or keys.yields_in(keys.loaded_key())
    plan.entry.until, plan.entry.cut = intent.deadline, 0
    if keys.expired and takes_updates(keys) and has_other_writers(keys):
        plan.entry.cut = _cut_of_expired(head, intent.dot.timestamp)
    plan.actions = REPLACES_ENTRIES * (head_deadline(head) != 0 or head.record.count != 0)
    if plan.entry.until or plan.entry.cut:
        plan.actions = REPLACES_ENTRIES | ADDS_ENTRY
    if is_shared and (
        plan.actions & ADDS_ENTRY or head.record.count > (find_ttl_entry(head, keys.own_origin) != NULL)
        or intent.replaces
    ):
        plan.actions |= BEGINS_VALUE


cdef void _plan_delete(Keyspace keys, const Intent* intent, LifetimePlan* plan) noexcept nogil:
    plan.removes_hidden = True
    # A delete that repeats the TTL leaves the entries to the updates that survive it.
    if not intent.gives_ttl and keys.head.has_record and head_deadline(&keys.head):
        plan.actions = REPLACES_ENTRIES | BEGINS_VALUE * _may_get_other_writers(keys)


cdef void _plan_removal(Keyspace keys, const Intent* intent, LifetimePlan* plan) noexcept nogil:
    """The removal of an expired key. Unless it is stable, concurrent updates must end with the key."""
    plan.actions, plan.removes_hidden = REPLACES_ENTRIES | ADDS_ENTRY, True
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
        plan.born = _newest_unstable_update(keys, 0)
    if plan.born:
        plan.entry.basis, plan.removes_hidden = intent.dot.timestamp, True
    if plan.born or plan.entry.cut or plan.entry.until:
        plan.actions = REPLACES_ENTRIES | ADDS_ENTRY
    elif head.record.count or intent.ends_ttl:
        plan.actions = REPLACES_ENTRIES


cdef bint _joins_count(Keyspace keys, const Intent* intent) noexcept nogil:
    """Whether this is the origin's first increment of another region's key, whose TTL may be on its way."""
    cdef const Head* head = &keys.head
    cdef const Row* own = rows_find(head.rows, head.size, keys.own_origin)
    cdef const TtlEntry* entry = find_ttl_entry(head, keys.own_origin)
    cdef bint is_cleared, is_persistent = head.lifetime.end == UINT64_MAX
    if head_deadline(head) or is_persistent:
        return False
    # The mark replaces the origin's entry. Of TTLs, only one that has passed and that a SET has cleared may go.
    if entry != NULL and entry.until:
        is_cleared = head.has_register and not head.tombstone and entry.basis < birth_of_value(head)
        if not is_cleared or timestamp_at(entry.until) > intent.dot.timestamp:
            return False
    if entry != NULL and is_counting_mark(entry) and entry.cut >= head.lifetime.cut:
        return False
    if intent.counts_string and own != NULL and row_live(own):
        return False
    if not intent.counts_string and own != NULL and own.context > max(head.lifetime.cut, head.record.born):
        if not (vector_covers(keys.key_horizon(), own.origin, own.context) or (entry != NULL and entry.is_removal)):
            return False
    return _newest_unstable_update(keys, keys.own_origin) != 0 and has_other_writers(keys)


cdef void _keep_start(Keyspace keys, const TtlEntry* own, LifetimePlan* plan) noexcept nogil:
    """If the origin's entry has started a lifetime, the one that replaces it must go on hiding the earlier writes."""
    if own != NULL and not (is_counting_mark(own) and own.since == own.dot.timestamp):
        plan.actions |= ADDS_ENTRY
        plan.entry.since = keys.head.lifetime.since


cdef inline bint _has_unrecorded_birth(Keyspace keys) noexcept nogil:
    """Whether only the register tells which TTLs are stale. A fold, or a delete that updates survive, ends that."""
    return birth_of_value(&keys.head) > keys.head.record.born and has_other_writers(keys)


cdef void _plan_update(Keyspace keys, const Intent* intent, LifetimePlan* plan) noexcept nogil:
    """A write of a key that exists, which says nothing of the TTL."""
    cdef const TtlEntry* own = find_ttl_entry(&keys.head, keys.own_origin)
    cdef int64_t deadline = head_deadline(&keys.head)
    if deadline and keys.head.has_record and intent.dot.timestamp >= timestamp_at(deadline):
        _plan_ttl(keys, deadline, plan)     # or it would pass for a write that has missed the TTL
    elif intent.writes and own != NULL and is_counting_mark(own):
        plan.actions, plan.lists_entries = REPLACES_ENTRIES, False
        _keep_start(keys, own, plan)
    elif not intent.writes and _joins_count(keys, intent):
        # A rate limiter sets its TTL once. Late increments must not make it permanent.
        plan.actions, plan.lists_entries, plan.entry.ends_late_writes = REPLACES_ENTRIES | ADDS_ENTRY, False, True
        _keep_start(keys, own, plan)


cdef int _put_plan(Keyspace keys, const LifetimePlan* plan) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef bint lists = plan.lists_entries and plan.actions & REPLACES_ENTRIES
    cdef bint lists_register = lists and register_deadline(head) != 0
    cdef size_t i, count = head.record.count - (find_ttl_entry(head, keys.own_origin) != NULL) if lists else 0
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
    return size >= EXPIRY_PART_BYTES and (
        change.parts.data[0] == PART_REGISTER or change.parts.data[size - EXPIRY_PART_BYTES] == PART_EXPIRY
    )


cdef int put_lifetime(Keyspace keys) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef LifetimePlan plan
    cdef Intent intent
    cdef Change change
    if not _writes_entries(keys) or change_parse(buffer_slice(&keys.delta), &change) < 0:
        return Status.OK
    if change.flags or not _may_need_lifetime(keys, &change):
        return Status.OK
    _read_intent(&change, &intent)
    if intent.is_finished:
        return Status.OK
    cdef bint adds = intent.sets or intent.writes or intent.counts
    memset(&plan, 0, sizeof(plan))
    plan.lists_entries, plan.entry.dot, plan.entry.cut = True, change.dot, head.lifetime.cut
    plan.entry.since = plan.entry.basis = change.dot.timestamp
    if _may_get_other_writers(keys):
        plan.entry.basis = min(_seen_births(keys), change.dot.timestamp)

    if intent.ends_ttl and not adds:
        _plan_removal(keys, &intent, &plan)
    elif intent.replaces or (intent.sets and not intent.ends_ttl):
        _plan_value(keys, &intent, &plan)
    elif intent.deletes:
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


cdef int drop_hidden_writes(Keyspace keys) noexcept nogil:
    cdef LifetimePlan plan
    memset(&plan, 0, sizeof(plan))
    plan.actions = DROPS_HIDDEN
    return delta_begin(keys) or _put_hidden_parts(keys, True) or _put_plan(keys, &plan) or delta_end(keys)
