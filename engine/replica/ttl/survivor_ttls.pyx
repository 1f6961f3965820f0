"""The TTL of survivors; see survivor_ttls.pxd."""

cimport cython
from libc.stdint cimport UINT64_MAX, int64_t, uint64_t

from everwrite.crdt.change cimport put_expiry
from everwrite.crdt.clock cimport Dot, dot_compare, vector_covers
from everwrite.crdt.state cimport (
    KIND_STRING, Element, Head, Row, TtlWrite, element_decode, head_deadline, head_kind, row_live,
)
from everwrite.crdt.ttl.implied_ttls cimport live_set_dot
from everwrite.crdt.ttl.lifetimes cimport (
    explicit_ttl, has_passed, is_repaired, newest_reset, ttl_after_resets,
    ttl_of_survivors,
)
from everwrite.keys.deltas cimport delta_begin, delta_end
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.lifetime_writes cimport record_ttl_repair
from everwrite.replica.ttl.expiry_repairs cimport Repair, checked, is_own, page_of_entries
from everwrite.util.arguments cimport bytes_slice


cdef struct Deadlines:
    # The expiry time of a key, by the stores whose writes it shows.
    int64_t of_resetter         # only those of the store that has made the newest reset
    int64_t of_restarter        # also those of the store that has made the newest restart
    int64_t of_survivors        # also another store's


@cython.auto_pickle(True)
cdef class SurvivorsTtl(Repair):
    """Gives the key the TTL that follows from its lifetime record and from the writes that it shows."""

    cdef int run(self, Keyspace keys) except -1:
        cdef Deadlines choices
        if not _find_deadlines(keys, &choices):
            return 0
        cdef int64_t wanted = _wanted_deadline(self, keys, &choices)
        if self.is_unfinished or wanted == head_deadline(&keys.head):
            return 0
        checked(keys, delta_begin(keys) or put_expiry(&keys.delta, wanted))
        checked(keys, record_ttl_repair(keys))
        return 1 + checked(keys, delta_end(keys))


cdef bint _find_deadlines(Keyspace keys, Deadlines* into) noexcept nogil:
    """False if the TTL is settled: stores collect the record of a stable reset at different times."""
    cdef const Head* head = &keys.head
    cdef Dot reset = newest_reset(head), restart = head.lifetimes.restart if head.has_lifetimes else Dot(0, 0)
    # A SET leaves no trace of a delete without a record, for which a store may have made a repair.
    cdef Dot cause = live_set_dot(head) if reset.timestamp == 0 and is_repaired(head) else reset
    if cause.timestamp == 0 or vector_covers(keys.key_horizon(), cause.origin, cause.timestamp):
        return False
    # A write that a repair has restored can be stable here before it is in the repairing store.
    cdef TtlWrite kept = ttl_of_survivors(head, &keys.nothing if is_repaired(head) else keys.key_horizon())
    # Stores whose clocks differ must agree on this.
    cdef int64_t repaired_ms = <int64_t>(head.lifetimes.repair.timestamp >> 16) if head.has_lifetimes else 0
    cdef bint has_expired = has_passed(kept, max(keys.clock.now_ms(), repaired_ms))
    into.of_resetter = ttl_after_resets(head).deadline
    # Survivors that have expired are removed instead (lapses.pxd).
    into.of_restarter = into.of_survivors = into.of_resetter if has_expired else kept.deadline
    if dot_compare(restart, kept.dot) > 0:
        # The first write after a delete is no reset, so it removes no TTL that has followed the delete.
        into.of_restarter = into.of_resetter
        if dot_compare(restart, reset) <= 0 and dot_compare(explicit_ttl(head).dot, restart) <= 0:
            into.of_restarter = 0
        if has_expired and dot_compare(restart, head.lifetimes.reset_saw) > 0:
            into.of_survivors = into.of_restarter
    if head.has_lifetimes and dot_compare(head.lifetimes.relied, reset) > 0:
        into.of_resetter = into.of_restarter = into.of_survivors
    return True


cdef bint may_need_other_ttl(Keyspace keys) noexcept nogil:
    cdef Deadlines choices
    return _find_deadlines(keys, &choices) and not (
        head_deadline(&keys.head) == choices.of_resetter == choices.of_restarter == choices.of_survivors
    )


cdef bint lags_repair(Keyspace keys) noexcept nogil:
    cdef size_t i
    for i in range(keys.head.size if is_repaired(&keys.head) else 0):
        if not keys.includes(keys.head.rows[i].origin, keys.head.rows[i].seen):
            return not is_own(keys, keys.head.lifetimes.repair.origin)
    return False


cdef int64_t _wanted_deadline(SurvivorsTtl repair, Keyspace keys, const Deadlines* choices) except? -1:
    """Valid unless this sets `repair.is_unfinished`."""
    cdef const Head* head = &keys.head
    cdef Dot reset = newest_reset(head)
    cdef uint64_t restarter = head.lifetimes.restart.origin >> 16 if head.has_lifetimes else 0
    cdef Dot settled = Dot(0, UINT64_MAX)
    if choices.of_resetter == choices.of_restarter == choices.of_survivors:
        return choices.of_resetter
    if repair.positions is None or dot_compare(repair.searched, reset) != 0:
        repair.searched, repair.positions, repair.shows_restarter = reset, {}, False
    if head.has_lifetimes and dot_compare(head.lifetimes.settled, reset) > 0:
        settled = head.lifetimes.settled
    for origin, timestamp in _next_live_writes(keys, repair.positions):
        if origin >> 16 not in (reset.origin >> 16, settled.origin >> 16) and timestamp < settled.timestamp:
            if origin >> 16 != restarter:
                return choices.of_survivors
            repair.shows_restarter = True
    repair.is_unfinished = any(repair.positions.values())
    return choices.of_restarter if repair.shows_restarter else choices.of_resetter


cdef list _live_increments(const Row* rows, size_t size):
    """A total does not tell when it began, so it counts as made just after its floor."""
    cdef size_t i
    return [(rows[i].origin, rows[i].floor + 1) for i in range(size) if row_live(&rows[i])]


def _next_live_writes(Keyspace keys, dict positions):
    """Yield the origin and timestamp of the writes and totals in the loaded key's head and next pages."""
    cdef const Head* head = &keys.head
    cdef const Element* element = &keys.their_element
    cdef size_t i
    cdef int number
    starts = dict(positions)
    positions.clear()
    yield from _live_increments(head.rows, head.size)
    if head.has_register and not head.tombstone:
        yield head.dot.origin, head.dot.timestamp
        if head_kind(head) == KIND_STRING:
            return      # it hides surviving elements
    for number in range(head.collection_count):
        kind = head.collections[number].kind
        start = starts.get(kind, b"") if head.collections[number].count else None
        entries, positions[kind] = ((), None) if start is None else page_of_entries(keys, kind, start)
        for _, stored in entries:
            checked(keys, element_decode(&keys.their_element, bytes_slice(stored)))
            yield from [(element.dots[i].dot.origin, element.dots[i].dot.timestamp) for i in range(element.size)]
            yield from _live_increments(element.rows, element.row_count)
