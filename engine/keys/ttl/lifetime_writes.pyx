"""Deriving the lifetime entries of a local update; see lifetime_writes.pxd."""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.change cimport (
    ELEMENT_TOTAL, ELEMENT_WRITE, PART_CLEAR, PART_COUNTER, PART_DEADLINE_OVER, PART_EDIT, PART_ELEMENT, PART_EXPIRY,
    PART_FLOORS, PART_LIFETIME, PART_REGISTER, PART_REPLACEMENT, REGISTER_FOLD, REGISTER_TOMBSTONE, Change, Part,
    part_next,
)
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.kind_traits cimport TRAITS, element_counts
from everwrite.crdt.state cimport (
    KIND_HIDDEN, KIND_STRING, ROLE_CLAIM, ROLE_EVICTION, ROLE_OPEN_RUN, ROLE_RUN, ROLE_TICK, ROLE_TTL, SPACE_USER,
    TTL_EVICTED, YIELD_MARK, Head, Lifetime, Row, TtlEntry, head_count, head_deadline, head_evicted, head_hides_writes,
    head_is_fold, head_kind, register_deadline, rows_find,
)
from everwrite.crdt.ttl.entries cimport (
    ALL_ROLES, DERIVED_ENTRIES, DROPS_HIDDEN, MAY_COALESCE, RESTORED_SLOT, has_ttl_entry_of,
)
from everwrite.crdt.ttl.lifetimes cimport (
    cut_of_run, hide_string, is_same_life, is_same_store, is_ttl_of, newest_added, register_run, remaining_run, run_of,
    timestamp_at,
)
from everwrite.keys.conflicts cimport kinds_alive
from everwrite.keys.deltas cimport delta_begin, delta_end
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.hidden_removals cimport put_cut_elements, put_hidden_removals, put_hidden_string
from everwrite.keys.ttl.record_edits cimport (
    RecordEdit, add_barrier, add_entry, begin_edit, drop_unused_entries, end_edit, has_unstable_barrier, is_stable_dot,
    replace_all,
)
from everwrite.keys.ttl.sealed_runs cimport adopt_runs, put_ended_runs, seal_runs
from everwrite.util.coding cimport Reader, Slice, get_slice, get_u8, reader_of, slice_equal
from everwrite.util.status cimport Status

cdef enum:
    EXPIRY_PART_BYTES = 9
    EMPTYING_REMOVALS_MAX = 64  # a change with more does not count as emptying the key
    FEW_HIDDEN = 1000           # elements, which the removal of an expired key takes in its one step


cdef struct Intent:
    # What the other parts of a delta do.
    bint sets               # the register, as SET does
    bint folds              # bit writes into the register
    bint deletes
    bint replaces
    bint writes             # an element
    bint counts             # it increments the string or an element
    bint removes
    bint nests              # it writes a document
    bint ends_ttl
    bint gives_ttl
    bint evicts
    bint is_finished        # it has its PART_LIFETIME
    int64_t deadline        # that it gives; 0: none


cdef inline bint _is_node(Keyspace keys) noexcept nogil:
    return keys.region_count != 0 or keys.has_other_regions


cdef bint has_other_writers(Keyspace keys, Slice key) noexcept nogil:
    cdef size_t i
    if _is_node(keys):
        return keys.is_shared(key)
    for i in range(keys.applied.size):
        if not is_same_store(keys.applied.dots[i].origin, keys.own_origin):
            return True
    return False


cdef bint shares_lifetimes(Keyspace keys, Slice key) noexcept nogil:
    return keys.writes_lifetimes and has_other_writers(keys, key)


cdef inline bint _may_get_other_writers(Keyspace keys) noexcept nogil:
    """An embedded store cannot know whom it will meet."""
    return not _is_node(keys) or keys.is_shared(keys.loaded_key())


cdef bint may_share_lifetimes(Keyspace keys, Slice key) noexcept nogil:
    return keys.writes_lifetimes and (not _is_node(keys) or keys.is_shared(key))


cdef inline bint _writes_entries(Keyspace keys) noexcept nogil:
    # A key that has a record shows that the cluster has been finalized.
    return keys.key.data[0] == SPACE_USER and (keys.writes_lifetimes or keys.head.has_record)


cdef bint takes_new_basis(Keyspace keys) noexcept nogil:
    cdef const Row* own = rows_find(keys.head.rows, keys.head.size, keys.own_origin)
    if own == NULL or not (own.basis & YIELD_MARK and keys.yields_in(keys.loaded_key())):
        return False
    return not is_stable_dot(keys, Dot(own.origin, own.context))


cdef bint hides_expired_content(Keyspace keys) noexcept nogil:
    if not keys.expired or head_deadline(&keys.head) == 0 or head_evicted(&keys.head) or takes_new_basis(keys):
        return False
    return _writes_entries(keys) and has_other_writers(keys, keys.loaded_key())


cdef inline bint _may_end_with_ttl(const Change* change) noexcept nogil:
    cdef Slice parts = change.parts
    return parts.size >= EXPIRY_PART_BYTES and parts.data[parts.size - EXPIRY_PART_BYTES] == PART_EXPIRY


cdef inline bint _only_writes_elements(const Change* change) noexcept nogil:
    """Spares most updates the parsing of their parts. Registers and removals of the key come first, and a TTL last."""
    cdef Reader r = reader_of(change.parts)
    if get_u8(&r) != PART_ELEMENT or _may_end_with_ttl(change) or TRAITS[get_u8(&r)].rights:
        return False
    get_slice(&r)   # the name
    return get_u8(&r) & ELEMENT_WRITE


cdef void _read_intent(const Head* head, const Change* change, Intent* intent) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    memset(intent, 0, sizeof(Intent))
    intent.writes = not head.lifetime.first_ended and _only_writes_elements(change)
    if intent.writes:
        return
    while part_next(&r, &part) == 1:
        if part.tag == PART_ELEMENT:
            intent.counts |= part.flags & ELEMENT_TOTAL != 0
            intent.writes |= part.flags & ELEMENT_WRITE != 0
            intent.nests |= TRAITS[part.kind].nested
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


cdef bint _empties_key(Keyspace keys, const Change* change) noexcept nogil:
    """Whether a change that adds nothing removes all elements. A command may name one twice."""
    cdef const Head* head = &keys.head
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
    cdef bint empties = 0 < distinct == head_count(head, kind) and kinds_alive(head) == 1
    # The resolution of a conflict names an element, and leaves one of its writes.
    r = reader_of(change.parts)
    while empties and part_next(&r, &part) == 1:
        if part.tag == PART_ELEMENT and part.kind == kind and keys.load_element(kind, part.name) > 0:
            empties = not 0 < part.dot_count < keys.element.size
    return empties


cdef inline bint _has_set_value(const Head* head) noexcept nogil:
    return head.has_register and not (head.tombstone or head_is_fold(head))


cdef inline Dot _current_life(const Head* head, const RecordEdit* edit) noexcept nogil:
    return remaining_run(head).life if remaining_run(head).life.timestamp else Dot(0, edit.stable)


cdef inline bint _is_live(const Head* head, const RecordEdit* edit, int64_t deadline) noexcept nogil:
    """The wall clock says that the key lives. Whether a shorter lifetime does, the update's timestamp decides."""
    return deadline > edit.now_ms or deadline >= head.lifetime.ends


cdef bint _is_settled(Keyspace keys) noexcept nogil:
    """Whether all members know the key's lifetimes, and nothing of an ended one is left."""
    cdef const Head* head = &keys.head
    cdef size_t i
    for i in range(head.record.count + DERIVED_ENTRIES):
        if head.record.entries[i].role >= ROLE_RUN and not is_stable_dot(keys, head.record.entries[i].life):
            return False
    return not (head.lifetime.has_ended_run or head_hides_writes(head) or has_unstable_barrier(keys, False))


cdef bint _has_unstable_updates(Keyspace keys, uint64_t late) noexcept nogil:
    """With `late`, only those from then on that may be writes without a run."""
    cdef Row row
    for row in keys.head.rows[: keys.head.size]:
        if not is_stable_dot(keys, Dot(row.origin, row.context)):
            if (row.context if keys.head.collection_count else row.counter) >= late:
                if not (late and has_ttl_entry_of(&keys.head, row.origin)):
                    return True
    return False


cdef void _claim(Keyspace keys, RecordEdit* edit, Dot life, uint64_t end, int64_t deadline) noexcept nogil:
    """Assign the writes without a run before `end` to a lifetime, or they would join a newer one."""
    cdef uint64_t since = 0, kept_upto = 0
    cdef TtlEntry* claim
    cdef TtlEntry* copy = NULL
    cdef size_t i
    # Another replica may have collected an earlier claim, unless that has never been live.
    for i in range(keys.head.record.count):
        claim = &keys.head.record.entries[i]
        if claim.role == ROLE_CLAIM and timestamp_at(claim.deadline) <= claim.dot.timestamp and not claim.is_replaced:
            since = kept_upto = max(since, claim.upto + 1)
    for i in range(keys.head.record.count):
        claim = &keys.head.record.entries[i]
        if claim.role != ROLE_CLAIM or claim.slot >= RESTORED_SLOT or claim.is_replaced or claim.upto < kept_upto:
            continue
        if deadline <= edit.now_ms:
            # Rewrite the earlier claims, or a renewal of `life` alone would reach their writes.
            if copy == NULL or dot_compare(copy.life, claim.life) or not copy.since <= claim.since <= copy.upto + 1:
                copy = add_entry(keys, edit, ROLE_CLAIM, claim.life, claim.deadline)
                copy.since = claim.since
            copy.upto, claim.is_replaced, since = max(copy.upto, claim.upto), True, max(since, claim.upto + 1)
        elif claim.dot.origin == edit.dot.origin and claim.since >= since:
            claim.is_replaced = is_same_life(claim.life, life) and claim.deadline > edit.now_ms
    if since < end:
        claim = add_entry(keys, edit, ROLE_CLAIM, life, deadline)
        claim.since, claim.upto = since, min(end - 1, edit.dot.timestamp)
        seal_runs(keys, edit, ROLE_CLAIM)


cdef void _renew(Keyspace keys, RecordEdit* edit, int role, Dot life, int64_t until) noexcept nogil:
    """Replace the TTLs of a lifetime."""
    cdef const Head* head = &keys.head
    cdef uint64_t since = UINT64_MAX, late = 0
    cdef TtlEntry* ttl
    cdef size_t i
    for i in range(0 if life.origin else head.record.count + 1):
        if is_ttl_of(&head.record.entries[i], life) and head.record.entries[i].life.origin == 0:
            life.timestamp = max(life.timestamp, head.record.entries[i].life.timestamp)
    for i in range(head.record.count + 1):
        ttl = &head.record.entries[i]
        if is_ttl_of(ttl, life):
            since = min(since, ttl.since) if _is_live(head, edit, ttl.until) else since
            late, ttl.is_replaced = max(late, timestamp_at(ttl.until), ttl.dot.timestamp + 1), True
            life = Dot(0, max(life.timestamp, ttl.life.timestamp)) if ttl.life.origin == 0 else life
    for i in range(keys.theirs.record.count):
        ttl = &keys.theirs.record.entries[i]
        if is_ttl_of(ttl, life) and (life.origin or ttl.life.origin == 0) and life.timestamp <= ttl.life.timestamp:
            return
    since = min(since, late)
    # Once all earlier writes have arrived and are removed, nothing needs to stay hidden.
    if not head.lifetime.first_ended or (since <= edit.stable and not head_hides_writes(head)):
        since = 0
    add_entry(keys, edit, role, life, until).since = since


cdef bint _ends_together(const Head* head, const RecordEdit* edit) noexcept nogil:
    """Whether the live lifetimes are one, all permanent, or all under one command's TTL."""
    cdef const TtlEntry* run
    cdef bint has_several = False, has_all = True, is_given
    cdef size_t i, j
    for i in range(head.record.count + DERIVED_ENTRIES if head.lifetime.late or head.lifetime.next_end else 0):
        run, is_given = &head.record.entries[i], False
        if run.role >= ROLE_RUN and run.has_content and run.life.timestamp and _is_live(head, edit, run.deadline):
            for j in range(head.record.count + 1):
                if dot_compare(head.record.entries[j].dot, head.lifetime.dot) == 0:
                    is_given |= is_ttl_of(&head.record.entries[j], run.life)
            has_several |= not is_same_life(run.life, remaining_run(head).life)
            has_all &= is_given
    return has_all or not has_several


cdef void _plan_ttl(Keyspace keys, RecordEdit* edit, int64_t deadline, int role) noexcept nogil:
    """Give all live lifetimes a deadline; 0: none."""
    cdef const Head* head = &keys.head
    cdef int64_t until = deadline or INT64_MAX
    cdef TtlEntry* run
    cdef size_t i
    if not (_may_get_other_writers(keys) or head_hides_writes(head)):
        replace_all(keys, ALL_ROLES)
        if deadline:
            add_entry(keys, edit, role, Dot(0, edit.dot.timestamp), until)
        return
    cdef Dot life = _current_life(head, edit)
    # A store that takes one lifetime for ended renews only the others, so they unite only once all know of this TTL.
    cdef bint ends_together = _ends_together(head, edit)
    cdef bint is_settled = ends_together and not head.lifetime.first_ended and _is_settled(keys)
    # Another store's horizon may be ahead.
    for i in range(head.record.count + DERIVED_ENTRIES if is_settled else 0):
        if head.record.entries[i].role >= ROLE_RUN:
            life = Dot(0, max(life.timestamp, edit.stable, head.record.entries[i].life.timestamp))
    _renew(keys, edit, role, life, until)
    cdef bint claims = life.origin == 0 and not head_deadline(head) and _has_unstable_updates(keys, 0)
    for i in range(head.record.count):
        run = &head.record.entries[i]
        if run.role >= ROLE_RUN and is_settled:
            run.is_replaced |= is_stable_dot(keys, run.dot)
        elif run.role >= ROLE_RUN and run.has_content and run.life.timestamp and _is_live(head, edit, run.deadline):
            _renew(keys, edit, role, run.life, until)
        elif run.role == ROLE_TTL and run.life.origin == 0 and run.until <= edit.now_ms:
            # A store that took the key for permanent has given its late writes no run.
            if _has_unstable_updates(keys, timestamp_at(run.until)):
                _renew(keys, edit, role, run.life, until)
                life, claims = run.life, True
    # Also if the register has a run, which another replica may have collected.
    run = register_run(head)
    if _has_set_value(head) and (run.role != ROLE_RUN or _is_live(head, edit, run.deadline)):
        _renew(keys, edit, role, head.dot, until)
    if claims and deadline and has_other_writers(keys, keys.loaded_key()):
        _claim(keys, edit, life, edit.dot.timestamp, deadline)
    if not ends_together and has_other_writers(keys, keys.loaded_key()):
        add_barrier(keys, edit, False)


cdef void _end_runs(Keyspace keys, RecordEdit* edit, bint keeps_ended) noexcept nogil:
    """The key is empty or has expired. An ended claim also stays for the writes that have yet to arrive."""
    cdef int64_t first_ended = keys.head.lifetime.first_ended if keeps_ended else 0
    cdef TtlEntry* run
    cdef TtlEntry* claim
    cdef size_t i
    for i in range(keys.head.record.count + DERIVED_ENTRIES):
        run = &keys.head.record.entries[i]
        # The hidden start of a live run must not join the next lifetime.
        if first_ended and run.role >= ROLE_RUN and run.deadline > edit.now_ms and run.cut > run.since:
            claim = add_entry(keys, edit, ROLE_CLAIM, run.life, first_ended)
            claim.since, claim.upto = run.since, min(run.cut - 1, edit.dot.timestamp)
        if run.role >= ROLE_RUN and i < keys.head.record.count:
            run.is_replaced = run.deadline > edit.now_ms or run.role == ROLE_OPEN_RUN or not (
                keeps_ended or (run.role == ROLE_CLAIM and not is_stable_dot(keys, run.dot))
            )


cdef void _plan_birth(Keyspace keys, RecordEdit* edit, const Intent* intent) noexcept nogil:
    """A SET, or the first write of a key that is missing, empty or expired."""
    cdef const Head* head = &keys.head
    cdef const Lifetime* life = &head.lifetime
    cdef bint is_shared = has_other_writers(keys, keys.loaded_key())
    cdef bint clears = not is_shared or intent.deletes or intent.nests or (intent.sets and not intent.ends_ttl)
    clears |= head_hides_writes(head) and takes_new_basis(keys)
    cdef bint keeps = not clears and (head_kind(head) or head_hides_writes(head))
    cdef int64_t ends = head_deadline(head) or life.ends
    cdef Dot last = _current_life(head, edit)
    edit.ends_content, edit.ends_register = True, intent.sets or not keeps
    if clears and head_hides_writes(head):
        edit.status = put_hidden_removals(keys, not (intent.sets or intent.deletes))
    if not intent.sets and _may_get_other_writers(keys):
        add_entry(keys, edit, ROLE_RUN if is_shared else ROLE_OPEN_RUN, edit.dot, 0).upto = (
            edit.dot.timestamp if is_shared and intent.writes else 0
        )
    if intent.deadline:
        add_entry(keys, edit, ROLE_TTL, edit.dot, intent.deadline)
    if not is_shared:
        replace_all(keys, ALL_ROLES)
        return
    replace_all(keys, 1 << ROLE_TICK)
    _end_runs(keys, edit, keeps)
    seal_runs(keys, edit, ROLE_RUN)
    if ends <= edit.now_ms and (keeps or (dot_compare(life.dot, last) and not is_stable_dot(keys, life.dot))):
        # A clock that is ahead may have dated some writes after the deadline.
        _claim(keys, edit, last, max(timestamp_at(ends), life.late, keeps * newest_added(head).timestamp + 1), ends)
    # A plain SET does not wait for a third region's log.
    edit.names_others = not intent.sets or head.collection_count or keys.yields_in(keys.loaded_key())


cdef bint _needs_no_run(Keyspace keys) noexcept nogil:
    """Whether the key is permanent, and all members know that."""
    cdef const Head* head = &keys.head
    cdef size_t i
    for i in range(head.record.count):
        if head.record.entries[i].role < ROLE_RUN and not is_stable_dot(keys, head.record.entries[i].dot):
            return False
    return not (head_deadline(head) or head.lifetime.next_end) and _is_settled(keys)


cdef const TtlEntry* _continued_run(const Head* head, uint64_t origin) noexcept nogil:
    """The origin's latest run, unless another lasts longer."""
    cdef const TtlEntry* own = NULL
    cdef size_t i
    for i in range(head.record.count):
        if head.record.entries[i].role == ROLE_RUN and head.record.entries[i].dot.origin == origin:
            own = &head.record.entries[i]
    return NULL if own == NULL or own.is_replaced or not own.has_content or own.deadline < head.lifetime.ends else own


cdef bint leaves_lifetime(const Head* head, Dot write) noexcept nogil:
    if not head.has_record:
        return False
    cdef const TtlEntry* own = _continued_run(head, write.origin)
    cdef Dot life = run_of(head, write).life
    return life.timestamp and not is_same_life(life, remaining_run(head).life if own == NULL else own.life)


cdef void _plan_run(Keyspace keys, RecordEdit* edit, const Change* change, const Intent* intent) noexcept nogil:
    """The write joins the longest lifetime."""
    cdef const Head* head = &keys.head
    cdef const TtlEntry* own = _continued_run(head, edit.dot.origin)
    cdef Dot life = _current_life(head, edit) if own == NULL else own.life
    cdef int64_t saw = head_deadline(head) or (INT64_MAX if head.lifetime.late or is_stable_dot(keys, life) else 0)
    cdef TtlEntry* run = add_entry(keys, edit, ROLE_RUN, life, saw)
    run.since = edit.dot.timestamp if own == NULL else own.since
    if saw == 0:
        run.upto = edit.dot.timestamp if intent.writes or intent.folds else 0 if own == NULL else own.upto
    if own == NULL:
        seal_runs(keys, edit, ROLE_RUN)
    elif not intent.gives_ttl:
        edit.stable = 0     # the run's first write has said it
        if head.collection_count and own.dot.timestamp == change.previous and own.until == saw:
            edit.actions = MAY_COALESCE * (run.upto == own.upto or own.upto == change.previous)


cdef void _plan_update(Keyspace keys, RecordEdit* edit, const Change* change, const Intent* intent) noexcept nogil:
    """A write of a key that exists."""
    cdef const Head* head = &keys.head
    if (intent.sets or intent.deletes) and head_hides_writes(head):
        edit.status = put_hidden_removals(keys, False)
    if intent.sets:
        edit.ends_register = True
        _end_runs(keys, edit, False)
    if not has_other_writers(keys, keys.loaded_key()):
        if not intent.gives_ttl:    # its clock is ahead, and the write would pass for one that has missed the TTL
            _plan_ttl(keys, edit, head_deadline(head), ROLE_TTL)
    elif intent.gives_ttl or not _needs_no_run(keys):
        _plan_run(keys, edit, change, intent)
    else:
        replace_all(keys, ALL_ROLES)


cdef void _plan_removal(Keyspace keys, RecordEdit* edit, const Intent* intent) noexcept nogil:
    """A delete, or the removal of an expired key. The TTLs stay for the concurrent writes, if there can be any."""
    if intent.removes and head_hides_writes(&keys.head):
        edit.status = put_hidden_removals(keys, not intent.deletes)
    if intent.removes:
        _end_runs(keys, edit, False)
    if intent.removes and (not _may_get_other_writers(keys) or (intent.ends_ttl and not keys.expired)):
        replace_all(keys, ALL_ROLES)
    if intent.ends_ttl:
        replace_all(keys, 1 << ROLE_TICK)
        add_entry(keys, edit, ROLE_TICK, edit.dot, 0)


cdef inline bint _may_need_lifetime(Keyspace keys, const Change* change) noexcept nogil:
    """False for most updates of keys without a TTL. One that is set comes last, or with a register."""
    cdef const Head* head = &keys.head
    if head.has_record or head.has_expiry or (not head_kind(head) and _may_get_other_writers(keys)):
        return True
    if _has_set_value(head) and has_other_writers(keys, keys.loaded_key()):
        return True
    return _may_end_with_ttl(change) or (change.parts.size and change.parts.data[0] == PART_REGISTER)


cdef int put_lifetime(Keyspace keys, const Change* change) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef RecordEdit edit
    cdef Intent intent
    if change.flags or not (_writes_entries(keys) and _may_need_lifetime(keys, change)):
        return Status.OK
    _read_intent(head, change, &intent)
    cdef int64_t deadline = head_deadline(head)
    cdef bint adds = intent.sets or intent.writes or intent.counts or intent.folds
    cdef bint is_shared = has_other_writers(keys, keys.loaded_key())
    # Consensus has ordered a SERIAL write after all older TTLs, seen or not.
    cdef bint keeps_ttl = is_shared and 0 < deadline == intent.deadline and not (keys.expired or keys.is_serial)
    cdef bint is_birth = adds and (intent.ends_ttl or not head_kind(head) or (intent.sets and not keeps_ttl))
    if intent.is_finished or (intent.sets and not (head.has_record or head.has_expiry or intent.deadline)):
        return Status.OK
    if adds and not (is_birth or is_shared or intent.gives_ttl or intent.deletes):
        if not (head.has_record and deadline and change.dot.timestamp >= timestamp_at(deadline)):
            return Status.OK
    if begin_edit(keys, &edit, change.dot) < 0:
        return Status.ERR_MEMORY
    if is_birth:
        _plan_birth(keys, &edit, &intent)
    elif intent.replaces:
        pass    # its earlier changes have begun the lifetime
    elif (intent.ends_ttl or intent.deletes) and not adds:
        if head.has_record or intent.ends_ttl:
            _plan_removal(keys, &edit, &intent)
    elif adds or intent.gives_ttl:
        if adds and (is_shared or not intent.deletes):
            _plan_update(keys, &edit, change, &intent)
        if intent.gives_ttl and not intent.sets:
            _plan_ttl(keys, &edit, intent.deadline, ROLE_EVICTION if intent.evicts else ROLE_TTL)
    elif head.has_record and _empties_key(keys, change):
        _end_runs(keys, &edit, True)
        edit.actions = MAY_COALESCE
        if head_hides_writes(head):
            add_entry(keys, &edit, ROLE_TICK, edit.dot, 0)
    # Or a concurrent write without a run would get the TTL of an earlier lifetime.
    edit.summarizes_all = not (adds or intent.replaces or deadline) and head_kind(head) and (
        intent.deletes or edit.actions & MAY_COALESCE
    )
    if keys.theirs.record.count or is_birth or edit.summarizes_all:
        drop_unused_entries(keys, &edit)
    # Even an empty part removes the TTLs of former values, which this store may have collected beside a register.
    return end_edit(keys, &edit, (adds and is_shared and _has_set_value(head) and not intent.sets) or (
        head.has_record and intent.gives_ttl and not register_deadline(head)
    ))


cdef bint has_ended_lifetime(Keyspace keys) noexcept nogil:
    if keys.head.lifetime.next_end == 0:
        return False
    cdef int64_t now_ms = keys.clock.now_ms()
    return keys.head.lifetime.next_end <= now_ms < keys.head.lifetime.ends


cdef int _begin_change(Keyspace keys, RecordEdit* edit) noexcept nogil:
    return delta_begin(keys) or begin_edit(keys, edit, Dot(keys.own_origin, keys.clock.last))


cdef int hide_ended_lifetimes(Keyspace keys) noexcept nogil:
    cdef RecordEdit edit
    if not has_ended_lifetime(keys):
        return 0
    cdef int status = _begin_change(keys, &edit)
    if status < 0:
        return status
    replace_all(keys, 1 << ROLE_TICK)
    add_entry(keys, &edit, ROLE_TICK, edit.dot, 0)
    edit.names_others = False
    return end_edit(keys, &edit, False) or delta_end(keys) or 1


cdef int drop_hidden_writes(Keyspace keys, int64_t upto_ms) noexcept nogil:
    cdef Head* head = &keys.head
    cdef RecordEdit edit
    cdef TtlEntry* run
    cdef bint has_live_run = False
    cdef size_t i
    upto_ms = min(upto_ms, head.lifetime.hidden_upto)
    if not 0 < head.lifetime.first_ended <= upto_ms or (keys.expired and head_count(head, KIND_HIDDEN) < FEW_HIDDEN):
        return 0
    cdef int status = _begin_change(keys, &edit)
    cdef size_t empty = keys.delta.size
    if status < 0:
        return status
    for i in range(head.record.count + DERIVED_ENTRIES):
        if head.record.entries[i].role >= ROLE_RUN:
            head.record.entries[i].cut = cut_of_run(head, &head.record.entries[i], upto_ms)
    hide_string(head)
    edit.actions = DROPS_HIDDEN
    status = put_hidden_string(keys, True, True) or put_cut_elements(keys) or put_ended_runs(keys, upto_ms)
    edit.status = min(status, 0)
    if status == 0:
        for i in range(head.record.count):
            run = &head.record.entries[i]
            run.is_replaced = run.role >= ROLE_RUN and run.deadline <= upto_ms
            has_live_run |= run.has_content and not run.is_replaced
        edit.ends_content, edit.ends_register = head.lifetime.ends <= upto_ms, head.hides_register
        edit.forgets_upto, edit.summarizes_all = upto_ms, not (has_live_run or _has_set_value(head))
        adopt_runs(keys, &edit)
        if has_other_writers(keys, keys.loaded_key()) and (keys.delta.size > empty or keys.theirs.record.count):
            add_barrier(keys, &edit, True)
        drop_unused_entries(keys, &edit)
    status = end_edit(keys, &edit, keys.delta.size > empty)
    return status if status or keys.delta.size == empty else delta_end(keys) or 1
