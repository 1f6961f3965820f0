"""The rule of expiry; see lifetimes.pxd."""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.change cimport inlined_int
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.state cimport (
    ROLE_CLAIM, ROLE_EVICTION, ROLE_OPEN_RUN, ROLE_RUN, ROLE_SUMMARY, ROLE_TICK, ROLE_TTL, Head, Lifetime, Row,
    TtlEntry, head_is_fold, register_deadline,
)
from everwrite.crdt.ttl.entries cimport ADOPTED_SLOT, DERIVED_ENTRIES, is_sealed, ttl_entry
from everwrite.util.coding cimport empty_slice, slice_of
from everwrite.util.hashing cimport hash64


cdef struct End:
    # When a write ends.
    int64_t deadline        # INT64_MAX: never
    const TtlEntry* by      # the TTL, or the run if the deadline that its writer saw applies
    uint64_t late           # the writes of its lifetime from this timestamp on are late; 0 without a TTL


cdef inline Dot _newest(const Head* head, bint only_live) noexcept nogil:
    cdef Dot dot, newest = Dot(0, 0)
    cdef size_t i
    for i in range(<size_t>head.collection_count):
        if dot_compare(head.collections[i].newest, newest) > 0:
            newest = head.collections[i].newest
    for i in range(head.size):
        dot = Dot(head.rows[i].origin, head.rows[i].counter)
        if dot.timestamp > head.rows[i].floor * only_live and dot_compare(dot, newest) > 0:
            newest = dot
    return newest


cdef Dot newest_added(const Head* head) noexcept nogil:
    return _newest(head, False)


cdef inline uint64_t _last_of(const TtlEntry* run) noexcept nogil:
    return UINT64_MAX if run.role == ROLE_OPEN_RUN else run.dot.timestamp if run.role == ROLE_RUN else run.upto


cdef inline int _rank_of(const TtlEntry* run) noexcept nogil:
    if run.role == ROLE_CLAIM:
        return 2 if run.slot & ADOPTED_SLOT else 0
    return 1 if is_sealed(run) or run.role == ROLE_OPEN_RUN else 3


cdef inline bint _precedes(const TtlEntry* run, const TtlEntry* other) noexcept nogil:
    """Of two that cover a write: the higher rank wins, and else the longer or newer claim, or the later run."""
    if _rank_of(run) != _rank_of(other):
        return _rank_of(run) > _rank_of(other)
    if run.role == ROLE_CLAIM:
        return run.deadline > other.deadline or (run.deadline == other.deadline and dot_compare(run.dot, other.dot) > 0)
    return run.since > other.since


cdef TtlEntry* run_of(const Head* head, Dot write) noexcept nogil:
    cdef TtlEntry* found = NULL
    cdef uint64_t writer
    cdef TtlEntry* run
    cdef size_t i
    for i in range(head.record.count):
        run = &head.record.entries[i]
        if run.role < ROLE_RUN or not run.since <= write.timestamp <= _last_of(run):
            continue
        # A SET cannot remove an open run that its store has collected.
        if run.role == ROLE_OPEN_RUN and has_value(head) and head.dot.timestamp > run.since and not head_is_fold(head):
            continue
        writer = run.slot if run.slot & ADOPTED_SLOT else write.origin if run.role == ROLE_CLAIM else run.dot.origin
        if is_same_store(writer, write.origin) and (found == NULL or _precedes(run, found)):
            found = run
    return remaining_run(head) if found == NULL else found


cdef inline bint _outlasts(int64_t deadline, const TtlEntry* by, const End* other) noexcept nogil:
    return deadline > other.deadline or (deadline == other.deadline and dot_compare(by.dot, other.by.dot) > 0)


cdef inline void _add_ttl(End* end, const TtlEntry* ttl, uint64_t timestamp) noexcept nogil:
    # What its writer had seen is never late, and what had ended there stays so.
    cdef int64_t deadline = ttl.until if ttl.since <= timestamp else <int64_t>(ttl.since >> 16)
    end.late = max(end.late, timestamp_at(ttl.until), ttl.dot.timestamp + 1 if ttl.role != ROLE_SUMMARY else 0)
    if _outlasts(deadline, ttl, end):
        end.deadline, end.by = deadline, ttl


cdef End _end_of(const Head* head, const TtlEntry* run, uint64_t timestamp) noexcept nogil:
    """Of the run's write at a timestamp."""
    cdef End end = End(-1, run, 0)
    cdef const TtlEntry* entry
    cdef size_t i
    for i in range(head.record.count + 1):
        if is_ttl_of(&head.record.entries[i], run.life):
            _add_ttl(&end, &head.record.entries[i], timestamp)
    for i in range(0 if end.late or run.until else head.record.count):
        entry = &head.record.entries[i]
        if entry.role == ROLE_SUMMARY and entry.life.origin == run.life.origin:
            # A merged summary may span a lifetime without a TTL, so it ends only increments.
            if entry.since <= run.life.timestamp <= entry.life.timestamp and not (
                entry.since < entry.life.timestamp and run.role == ROLE_RUN and run.upto
            ):
                _add_ttl(&end, entry, timestamp)
    if timestamp < end.late or end.by.role == ROLE_EVICTION:
        return end
    # A rate limiter sets its TTL once. Increments that have missed it must not make the key permanent.
    cdef bint only_counts = run.role == ROLE_RUN and run.until == 0 and run.upto < end.late
    if (run.until or INT64_MAX) > end.deadline and not only_counts:
        end.deadline, end.by = run.until or INT64_MAX, run
    return end


cdef inline TtlEntry* _run_of_register(const Head* head) noexcept nogil:
    return register_run(head) if register_run(head).role == ROLE_RUN else run_of(head, head.dot)


cdef inline inlined_int _find_content(Head* head) noexcept nogil:
    """Derive which runs may have writes, and return whether the key has any. For elements, the run must tell."""
    cdef bint has_elements = False, has_any = has_value(head)
    cdef TtlEntry* run
    cdef size_t i
    for i in range(<size_t>head.collection_count):
        has_elements |= head.collections[i].count != 0
    for i in range(head.record.count):
        run = &head.record.entries[i]
        run.has_content = has_elements and run.role >= ROLE_RUN
    for i in range(head.size):
        if head.rows[i].counter > head.rows[i].floor:
            run_of(head, Dot(head.rows[i].origin, head.rows[i].counter)).has_content = has_any = True
    if has_value(head):
        run = run_of(head, head.dot)
        # A SET begins a lifetime without an entry. A write that keeps the TTL has a run.
        if not head_is_fold(head) and (run.role == ROLE_CLAIM or run == remaining_run(head)):
            run = register_run(head)
            run[0] = ttl_entry(ROLE_RUN, head.dot, head.dot)
        run.has_content = True
    return has_any or has_elements


cdef inline void _reset_derived(Head* head) noexcept nogil:
    head.record.entries[head.record.count] = register_run(head)[0] = ttl_entry(ROLE_TICK, Dot(0, 0), Dot(0, 0))
    remaining_run(head)[0] = ttl_entry(ROLE_CLAIM, Dot(0, 0), Dot(0, 0))
    remaining_run(head).upto = UINT64_MAX


cdef bint _resolve_lone_ttl(Head* head) noexcept nogil:
    """A shortcut for most collections with a TTL: it is the only entry, and no write is late. Whether it applies."""
    cdef const TtlEntry* ttl = head.record.entries
    cdef uint64_t late = max(timestamp_at(ttl.until), ttl.dot.timestamp + 1)
    cdef bint is_whole = ttl.role == ROLE_TTL and ttl.since == 0 and ttl.life.timestamp != 0
    if not is_whole or has_value(head) or head.has_expiry or _newest(head, True).timestamp >= late:
        return False
    _reset_derived(head)
    head.lifetime.has_content = _find_content(head)
    head.lifetime.dot, head.lifetime.late, head.lifetime.ends = ttl.dot, late, ttl.until
    head.lifetime.deadline = ttl.until if head.lifetime.has_content and ttl.until != INT64_MAX else 0
    remaining_run(head).life, remaining_run(head).deadline = ttl.life, ttl.until
    return True


cdef void resolve_deadlines(Head* head) noexcept nogil:
    cdef Lifetime* life = &head.lifetime
    cdef TtlEntry* entries = head.record.entries
    cdef TtlEntry* rest = remaining_run(head)
    cdef TtlEntry* run
    cdef size_t i, count = head.record.count
    cdef End end, longest = End(-1, rest, 0)
    cdef Dot newest = _newest(head, True)
    _reset_derived(head)
    if head.has_expiry and register_deadline(head):
        entries[count].role, entries[count].until = ROLE_TTL, head.deadline
        entries[count].dot = head.dot if head.has_missed_ttl else head.expiry_dot
        entries[count].life.timestamp = max(head.expiry_dot.timestamp, head.dot.timestamp)
    for i in range(count):
        if entries[i].role == ROLE_CLAIM:
            entries[i].deadline = _end_of(head, &entries[i], entries[i].upto).deadline
    life.has_content = _find_content(head)
    for i in range(count + 2):
        run = &entries[i]
        if run.role < ROLE_RUN:
            continue
        end = _end_of(head, run, run.since if run.role == ROLE_OPEN_RUN else _last_of(run))
        run.deadline = end.deadline
        if run.has_content and (_outlasts(end.deadline, end.by, &longest) or (
            end.deadline == longest.deadline and dot_compare(end.by.dot, longest.by.dot) == 0
            and dot_compare(run.life, rest.life) > 0
        )):
            # Writes without a run belong to the longest lifetime.
            longest, rest.life, rest.until = end, run.life, 0 if end.late else end.deadline
    for i in range(count + 1 if longest.deadline < 0 else 0):
        if entries[i].role <= ROLE_EVICTION and not 0 < rest.life.timestamp <= entries[i].life.timestamp:
            rest.life = entries[i].life
    # A TTL may have been given to late writes without a run.
    if longest.deadline < 0 or timestamp_at(longest.deadline) < longest.late:
        end = _end_of(head, rest, max(_end_of(head, rest, 0).late, 1) - 1)
        longest = end if end.deadline > longest.deadline else longest
    # Only the newest write shows whether one without a run of its own is late.
    run = run_of(head, newest) if newest.timestamp >= longest.late > 0 and longest.by.role < ROLE_RUN else NULL
    if run != NULL and (run == rest or run.role == ROLE_OPEN_RUN):
        end = _end_of(head, run, newest.timestamp)
        if end.deadline > longest.deadline:
            longest.deadline, run.deadline, rest.life = end.deadline, end.deadline, run.life
    life.ends = rest.deadline = longest.deadline
    life.dot, life.late, life.is_evicted = longest.by.dot, longest.late, longest.by.role == ROLE_EVICTION
    life.deadline = life.ends if life.has_content and life.ends != INT64_MAX else 0


cdef uint64_t cut_of_run(const Head* head, const TtlEntry* run, int64_t ms) noexcept nogil:
    cdef End last = _end_of(head, run, _last_of(run))
    cdef uint64_t cut = last.late
    cdef size_t i
    if min(last.deadline, head.lifetime.ends) <= ms:
        return UINT64_MAX
    for i in range(head.record.count + 1):
        if is_ttl_of(&head.record.entries[i], run.life) and head.record.entries[i].until > ms:
            cut = min(cut, head.record.entries[i].since)
    return cut if _end_of(head, run, run.since).deadline <= ms else 0


cdef int64_t _hidden_upto(Head* head) noexcept nogil:
    """The latest deadline whose writes are hidden. The last lifetime is hidden only by a tick."""
    cdef Lifetime* life = &head.lifetime
    cdef uint64_t now = max(newest_added(head).timestamp, head.dot.timestamp if has_value(head) else 0)
    cdef const TtlEntry* entry
    cdef size_t i
    for i in range(head.record.count):
        entry = &head.record.entries[i]
        now = max(now, entry.dot.timestamp)
        if entry.role == ROLE_TICK and entry.dot.timestamp >= timestamp_at(life.ends):
            life.deadline = 0
            return life.ends
    return min(<int64_t>(now >> 16), life.ends - 1)


cdef void _resolve_cuts(Head* head) noexcept nogil:
    cdef Lifetime* life = &head.lifetime
    cdef int64_t deadline, upto = _hidden_upto(head)
    cdef uint64_t hashed[3]
    cdef TtlEntry* run
    cdef size_t i
    life.hidden_upto = upto
    for i in range(head.record.count + DERIVED_ENTRIES):
        run = &head.record.entries[i]
        if run.role < ROLE_RUN:
            continue
        run.cut = cut_of_run(head, run, upto)
        if run.cut > run.since:
            deadline = max(min(_end_of(head, run, run.since).deadline, life.ends), 1)
            life.first_ended = min(life.first_ended or deadline, deadline)
            life.has_ended_run |= run.deadline <= upto
        if run.deadline > upto and (run.has_content or run == remaining_run(head)):
            deadline = _end_of(head, run, max(run.since, run.cut)).deadline
            if upto < deadline < life.ends:
                life.next_end = min(life.next_end or deadline, deadline)
        hashed[0], hashed[1], hashed[2] = run.dot.origin, run.since, run.cut
        life.cuts += hash64(slice_of(hashed, sizeof(hashed)), 0)
    life.cuts = life.cuts if life.first_ended else 0


cdef bint _has_one_end(const Head* head) noexcept nogil:
    """As nearly all keys: every write ends with the key."""
    cdef const TtlEntry* entry
    cdef size_t i
    for i in range(head.record.count + 2):
        entry = &head.record.entries[i]
        if entry.role >= ROLE_RUN:
            if entry.deadline != head.lifetime.ends:
                return False
        elif entry.dot.timestamp and (entry.since or entry.until != head.lifetime.ends):
            return False
    return True


cdef void resolve_lifetime(Head* head) noexcept nogil:
    cdef size_t i, kept = 0
    for i in range(head.record.count):
        if not head.record.entries[i].is_replaced:
            if kept < i:
                head.record.entries[kept] = head.record.entries[i]
            kept += 1
    head.record.count, head.has_record = kept, kept != 0
    memset(&head.lifetime, 0, sizeof(Lifetime))
    if kept and not (kept == 1 and _resolve_lone_ttl(head)):
        resolve_deadlines(head)
        if head.lifetime.has_content and not _has_one_end(head):
            _resolve_cuts(head)
            hide_string(head)


cdef int64_t deadline_of_writes(const Head* head, uint64_t origin, bint is_own, int64_t otherwise) noexcept nogil:
    cdef int64_t deadline = -1
    cdef const TtlEntry* run
    cdef size_t i
    for i in range(head.record.count + 2 if head.has_record else 0):
        run = &head.record.entries[i]
        if run.role in (ROLE_RUN, ROLE_OPEN_RUN) and is_same_store(run.dot.origin, origin) == is_own:
            deadline = max(deadline, run.deadline) if run.has_content else deadline
    return otherwise if deadline < 0 else deadline % INT64_MAX


cdef bint is_hidden_write(const Head* head, Dot write) noexcept nogil:
    return head.lifetime.first_ended != 0 and write.timestamp < run_of(head, write).cut


cdef uint64_t next_boundary(const Head* head, uint64_t timestamp) noexcept nogil:
    cdef uint64_t bounds[3]
    cdef uint64_t bound, found = UINT64_MAX
    cdef const TtlEntry* run
    cdef size_t i
    for i in range(head.record.count + DERIVED_ENTRIES if head.lifetime.first_ended else 0):
        run = &head.record.entries[i]
        bounds[:] = [run.since, _last_of(run) + 1, run.cut]
        for bound in bounds:
            found = bound if timestamp < bound < found else found
    return found


cdef bint is_hidden_total(const Head* head, const Row* row) noexcept nogil:
    return row.floor < row.counter and is_hidden_write(head, Dot(row.origin, row.counter))


cdef void hide_string(Head* head) noexcept nogil:
    cdef size_t i
    reveal_string(head)
    if head.lifetime.first_ended and has_value(head) and head.dot.timestamp < _run_of_register(head).cut:
        head.hides_register, head.tombstone, head.hidden_value, head.value = True, True, head.value, empty_slice()
    for i in range(head.size):
        head.rows[i].is_hidden = is_hidden_total(head, &head.rows[i])


cdef void reveal_string(Head* head) noexcept nogil:
    cdef size_t i
    if head.hides_register:
        head.hides_register, head.tombstone, head.value = False, False, head.hidden_value
    for i in range(head.size):
        head.rows[i].is_hidden = False


cdef Dot lost_late_write(const Head* head) noexcept nogil:
    cdef const Lifetime* life = &head.lifetime
    cdef Dot newest = newest_added(head)
    cdef bint is_lost = life.deadline and not life.is_evicted and newest.timestamp >= life.late > 0
    return newest if is_lost and run_of(head, newest).until == 0 else Dot(0, 0)


cdef bint _is_collectable(const Head* head, const TtlEntry* entry) noexcept nogil:
    """Whether a replica that still has the entry gives the same results as one that has only the key's TTL."""
    cdef const Lifetime* life = &head.lifetime
    cdef TtlEntry rest = remaining_run(head)[0]
    # The next write beside a register removes the older entries at the other replicas.
    if register_run(head).role == ROLE_RUN and (entry.dot.timestamp < life.dot.timestamp or not life.deadline):
        return True
    if entry.role >= ROLE_TICK:
        return entry.role == ROLE_TICK or entry.deadline == life.ends
    rest.life, rest.until = entry.life, 0
    return not life.deadline and _end_of(head, &rest, _newest(head, True).timestamp).deadline == INT64_MAX


cdef bint collect_lifetime(Head* head) noexcept nogil:
    cdef const Lifetime* life = &head.lifetime
    cdef TtlEntry* entries = head.record.entries
    cdef TtlEntry* ttl = NULL
    cdef size_t i, count = head.record.count
    if life.next_end or life.has_ended_run:
        return False
    for i in range(count + 1 if life.has_content else 0):
        if life.deadline and ttl == NULL and entries[i].role == ROLE_TTL and dot_compare(entries[i].dot, life.dot) == 0:
            ttl = &entries[i]
        elif not _is_collectable(head, &entries[i]):
            return False
    if life.deadline and (
        ttl == NULL or life.first_ended or newest_added(head).timestamp >= timestamp_at(life.deadline)
        or (has_value(head) and head.dot.timestamp > ttl.dot.timestamp)
        or (count == 1 and ttl == entries and ttl.life.timestamp == ttl.dot.timestamp)
    ):
        return False
    head.has_expiry &= ttl == &entries[count]
    head.record.count = ttl != NULL and not head.has_expiry
    if head.record.count:
        ttl.life = Dot(0, ttl.dot.timestamp)
        entries[0] = ttl[0]
    resolve_lifetime(head)
    return True
