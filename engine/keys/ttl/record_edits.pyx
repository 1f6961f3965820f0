"""Editing a lifetime record; see record_edits.pxd."""

from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.state cimport (
    ROLE_CLAIM, ROLE_EVICTION, ROLE_RUN, ROLE_SUMMARY, ROLE_TICK, Head, LifetimeRecord, TtlEntry,
)
from everwrite.crdt.ttl.entries cimport (
    DROPS_HIDDEN, MAY_COALESCE, REPLACES_OWN, REPLACES_OWN_RUNS, REPLACES_OWN_TTLS, RESTORED_SLOT, is_sealed,
    put_lifetime_part, reserve_ttl_entry, ttl_entry,
)
from everwrite.crdt.ttl.lifetimes cimport (
    has_value, is_same_life, is_ttl_of, remaining_run, resolve_deadlines, resolve_lifetime,
)
from everwrite.keys.delete_wins cimport stamp_basis
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.sealed_runs cimport put_archived_run
from everwrite.util.coding cimport buffer_slice
from everwrite.util.status cimport Status

cdef enum:
    SUMMARIES_MAX = 12   # of an origin, for one creator


cdef int begin_edit(Keyspace keys, RecordEdit* edit, Dot dot) noexcept nogil:
    memset(edit, 0, sizeof(RecordEdit))
    edit.dot, edit.now_ms, edit.names_others = dot, dot.timestamp >> 16, True
    edit.stable = min(stamp_basis(keys, buffer_slice(&keys.key), False), dot.timestamp)
    keys.theirs.record.count = 0
    if reserve_ttl_entry(&keys.head.record) or reserve_ttl_entry(&keys.theirs.record):
        return Status.ERR_MEMORY
    if not keys.head.has_record:
        resolve_deadlines(&keys.head)
    return Status.OK


cdef TtlEntry* add_entry(Keyspace keys, RecordEdit* edit, int role, Dot life, int64_t until) noexcept nogil:
    cdef LifetimeRecord* added = &keys.theirs.record
    edit.status = edit.status or reserve_ttl_entry(added)
    cdef TtlEntry* entry = &added.entries[added.count]
    entry[0] = ttl_entry(role, edit.dot, life)
    entry.until, entry.slot = until, added.count
    added.count += edit.status == Status.OK
    return entry


cdef void replace_all(Keyspace keys, int roles) noexcept nogil:
    cdef size_t i
    for i in range(keys.head.record.count + 1):
        keys.head.record.entries[i].is_replaced |= roles >> keys.head.record.entries[i].role & 1


cdef void add_barrier(Keyspace keys, RecordEdit* edit, bint is_removal) noexcept nogil:
    cdef Dot life = Dot(edit.dot.origin if is_removal else 0, edit.dot.timestamp)
    add_entry(keys, edit, ROLE_TICK, life, 0).since = edit.dot.timestamp
    edit.has_barrier = True


cdef inline bint _is_unstable_barrier(Keyspace keys, const TtlEntry* entry) noexcept nogil:
    return entry.role == ROLE_TICK and entry.since != 0 and not is_stable_dot(keys, entry.dot)


cdef bint has_unstable_barrier(Keyspace keys, bint of_removal) noexcept nogil:
    cdef const TtlEntry* entries = keys.head.record.entries
    cdef size_t i
    for i in range(keys.head.record.count):
        if _is_unstable_barrier(keys, &entries[i]) and (entries[i].life.origin or not of_removal):
            return True
    return False


cdef inline bint _may_be_missed(Keyspace keys, const TtlEntry* ttl) noexcept nogil:
    """Whether a concurrent write of the lifetime may not have seen this TTL, so that its run cannot stand in."""
    return dot_compare(ttl.life, ttl.dot) != 0 and not is_stable_dot(keys, ttl.dot)


cdef bint _is_used(Keyspace keys, const RecordEdit* edit, const TtlEntry* ttl) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef const TtlEntry* run
    cdef size_t i
    for i in range(head.record.count + keys.theirs.record.count):
        run = &head.record.entries[i] if i < head.record.count else &keys.theirs.record.entries[i - head.record.count]
        if run.role >= ROLE_RUN and not run.is_replaced and is_same_life(run.life, ttl.life):
            return True
    if has_value(head) and not edit.ends_register and is_same_life(head.dot, ttl.life):
        return True
    return not edit.ends_content and is_same_life(remaining_run(head).life, ttl.life)


cdef void _summarize(Keyspace keys, RecordEdit* edit, TtlEntry* ttl) noexcept nogil:
    """Replace an unused TTL, unless it is its origin's newest one for a lifetime of that creator."""
    cdef bint is_older = edit.summarizes_all
    cdef TtlEntry* other
    cdef size_t i, summaries = 0, spared = 0
    for i in range(keys.head.record.count):
        other = &keys.head.record.entries[i]
        if other.dot.origin == edit.dot.origin and other.life.origin == ttl.life.origin and not other.is_replaced:
            summaries += other.role == ROLE_SUMMARY
            if other.role <= ROLE_EVICTION and other.life.timestamp > ttl.life.timestamp:
                is_older |= _may_be_missed(keys, other) and not _is_used(keys, edit, other)
    if not is_older:
        return
    cdef TtlEntry* summary = add_entry(keys, edit, ROLE_SUMMARY, ttl.life, ttl.until)
    summary.since, ttl.is_replaced = ttl.life.timestamp, True
    for i in range(keys.head.record.count if summaries >= SUMMARIES_MAX else 0):
        other = &keys.head.record.entries[i]
        if other.role == ROLE_SUMMARY and other.dot.origin == edit.dot.origin and other.life.origin == ttl.life.origin:
            if (spared := spared + 1) <= SUMMARIES_MAX // 2:
                continue    # a store that was cut off has seen one of the oldest lifetimes
            summary.since, summary.until = min(summary.since, other.since), max(summary.until, other.until)
            summary.life.timestamp, other.is_replaced = max(summary.life.timestamp, other.life.timestamp), True


cdef void drop_unused_entries(Keyspace keys, RecordEdit* edit) noexcept nogil:
    cdef Head* head = &keys.head
    cdef TtlEntry* entry
    cdef size_t i
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        # A claim may have writes at a replica that has collected their run.
        entry.is_replaced |= ROLE_RUN <= entry.role < ROLE_CLAIM and not entry.has_content
    # The newest first: whether it stays decides on the older ones.
    for i in reversed(range(head.record.count + 1)):
        entry = &head.record.entries[i]
        if entry.role == ROLE_TICK:
            entry.is_replaced |= keys.theirs.record.count != 0
        elif entry.role >= ROLE_RUN or entry.is_replaced:
            continue
        elif entry.role <= ROLE_EVICTION and _is_used(keys, edit, entry):
            continue
        elif entry.until <= edit.forgets_upto or not _may_be_missed(keys, entry):
            entry.is_replaced = True
        elif entry.life.origin == 0:
            entry.is_replaced = edit.summarizes_all
        elif entry.role != ROLE_SUMMARY and (entry.dot.origin == edit.dot.origin or edit.summarizes_all):
            _summarize(keys, edit, entry)


cdef inline bint _is_renewed_run(Keyspace keys, const TtlEntry* entry) noexcept nogil:
    cdef const TtlEntry* added = keys.theirs.record.entries
    return (
        entry.role == ROLE_RUN and keys.theirs.record.count and added.role == ROLE_RUN
        and entry.dot.origin == added.dot.origin and entry.since == added.since
    )


cdef bint _drops_ttl(Keyspace keys) noexcept nogil:
    """Whether the edit leaves a lifetime without its TTL."""
    cdef const TtlEntry* ttl
    cdef size_t i, j
    for i in range(keys.head.record.count + 1):
        ttl = &keys.head.record.entries[i]
        for j in range(keys.theirs.record.count + 1 if ttl.is_replaced and ttl.role <= ROLE_EVICTION else 0):
            if j == keys.theirs.record.count:
                return True
            if is_ttl_of(&keys.theirs.record.entries[j], ttl.life):
                break
    return False


cdef void _name_origins(Keyspace keys, RecordEdit* edit) noexcept nogil:
    """A state may have brought the result of a compaction whose horizon this store has not reached."""
    cdef Head* head = &keys.head
    cdef TtlEntry* entry
    cdef Dot upto
    cdef bint is_needed
    cdef size_t i, j
    cdef bint drops_ttl = _drops_ttl(keys)
    # The collected runs do no harm while their lifetime keeps a TTL.
    for i in range(head.size if drops_ttl or edit.ends_content or not head.lifetime.deadline else 0):
        upto = Dot(head.rows[i].origin, head.rows[i].context)
        for j in range(head.record.count):
            entry = &head.record.entries[j]
            if entry.dot.origin == upto.origin and not entry.is_replaced:
                upto.timestamp = min(upto.timestamp, entry.dot.timestamp - 1)
        # The flags say the same of its own origin, unless that keeps an entry.
        is_needed = upto.origin != edit.dot.origin or (drops_ttl and upto.timestamp < head.rows[i].context)
        if is_needed and upto.timestamp and not is_stable_dot(keys, upto):
            entry = add_entry(keys, edit, ROLE_TICK, upto, 0)
            entry.dot, entry.slot = upto, 0


cdef int end_edit(Keyspace keys, RecordEdit* edit, bint even_if_empty) noexcept nogil:
    cdef Head* head = &keys.head
    cdef LifetimeRecord held = head.record
    cdef int own = 0, kept = 0, action, actions = edit.actions
    cdef bint names_all = has_unstable_barrier(keys, True) and not actions & DROPS_HIDDEN
    cdef uint64_t stable = 0 if actions & MAY_COALESCE or names_all else edit.stable
    cdef bint replaces = False
    cdef TtlEntry* entry
    cdef size_t i
    held.count += held.entries[held.count].until != 0     # with the TTL of release 0.6
    for i in range(held.count):
        entry = &held.entries[i]
        entry.is_replaced &= edit.names_others or entry.dot.origin == edit.dot.origin or is_stable_dot(keys, entry.dot)
        if _is_unstable_barrier(keys, entry) and not actions & DROPS_HIDDEN:
            entry.is_replaced = edit.has_barrier and entry.dot.origin == edit.dot.origin and entry.life.origin == 0
        replaces |= entry.is_replaced
        if not entry.is_replaced:
            stable = min(stable, entry.dot.timestamp - 1)
        if entry.dot.origin == edit.dot.origin and i < head.record.count:
            action = REPLACES_OWN_RUNS if entry.role >= ROLE_RUN else REPLACES_OWN_TTLS
            own, kept = own | action * entry.is_replaced, kept | action * (not entry.is_replaced)
    actions |= (REPLACES_OWN if stable else own * (not names_all)) & ~kept
    if replaces and keys.theirs.record.count:
        actions &= ~MAY_COALESCE
    if edit.stable and edit.names_others and not (actions & MAY_COALESCE or names_all):
        if replaces or keys.theirs.record.count:
            _name_origins(keys, edit)
    # It names only what nothing else replaces.
    for i in range(head.record.count):
        entry = &held.entries[i]
        action = REPLACES_OWN_RUNS if entry.role >= ROLE_RUN else REPLACES_OWN_TTLS
        if entry.slot == RESTORED_SLOT and entry.is_replaced:
            edit.status, entry.is_replaced = edit.status or put_archived_run(keys, entry, 0), False
        elif (entry.dot.origin == edit.dot.origin and actions & action) or _is_renewed_run(keys, entry) or (
            entry.dot.timestamp <= stable and is_stable_dot(keys, entry.dot)
        ):
            entry.is_replaced &= is_sealed(entry)
    if edit.status == Status.OK and (replaces or keys.theirs.record.count or even_if_empty):
        edit.status = put_lifetime_part(&keys.delta, actions, edit.dot, stable, &held, &keys.theirs.record)
    for i in range(head.record.count + 1):
        held.entries[i].is_replaced = False
    if actions & DROPS_HIDDEN:  # the runs' cuts chose what it removes
        resolve_lifetime(head)
    return edit.status
