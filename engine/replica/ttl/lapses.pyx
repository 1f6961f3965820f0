"""Updates that have expired here; see lapses.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.clock cimport Dot, dot_compare, vector_covers
from everwrite.crdt.state cimport Head, TtlWrite, head_expired, head_write_dot
from everwrite.crdt.ttl.lifetimes cimport (
    KEY_EVICTION, LifetimeEnd, has_passed, newest_reset, newest_ttl_write, next_lifetime_end, no_ttl_write,
    ttl_of_survivors,
)
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.lifetime_writes cimport newest_lifetime_end, put_ended_state
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts
from everwrite.replica.ttl.expiry_repairs cimport (
    Leftovers, checked, copied, has_unstable_updates, is_own, last_own_update,
)
from everwrite.replica.ttl.standing cimport Standing, standing_of
from everwrite.util.coding cimport Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, reader_of

from everwrite.replica.ttl.expiry_repairs import own_removals


@cython.auto_pickle(True)
cdef class Lapse(Leftovers):
    """Removes this store's updates if their lifetime is over when the backlog has arrived."""

    cdef int run(self, Keyspace keys) except -1:
        if not self.is_over:
            return 0
        # No end has arrived with the delete or restart that overturned the TTL.
        if not self.state and len(self.parts) == 1:
            self.previous, self.state = newest_lifetime_end(keys), _ended_state(keys)
        return Leftovers.run(self, keys)

    cdef int decide(self, Keyspace keys) except -1:
        cdef Standing now = standing_of(keys)
        cdef bint has_ended = _has_ended(keys, &self.before, &now)
        self.latest, self.stable = now, _count_stable(keys, &now)
        self.is_over = _is_over(keys, &self.before, &now)
        self.ttl = now.ended if has_ended else _lifetime_ttl(keys, self.before.ttl, now.removal).dot
        if has_ended:
            self.writers = {}
        if self.is_over and (self.parts is None or self.is_defeated(keys)):
            # Without anything to remove, the state still shows a third replica what this store had removed itself.
            if not self.plan(keys, own_removals(keys, self.ttl)) and self.state and keys.head.collection_count:
                if dot_compare(now.ended, self.before.ended) > 0:
                    self.plan(keys, [b""])
        return 0


cdef bytes _ended_state(Keyspace keys):
    cdef Buffer state
    buffer_init(&state)
    try:
        checked(keys, put_ended_state(keys, &state))
        return copied(buffer_slice(&state))
    finally:
        buffer_free(&state)


cdef bint overturns_expiry(Keyspace keys, const Standing* before) noexcept nogil:
    cdef Standing now = standing_of(keys)
    cdef int64_t now_ms = keys.clock.now_ms()
    if _is_over(keys, before, &now):
        return True
    if not has_passed(before.ttl, now_ms):
        return has_passed(now.ttl, now_ms)
    return (
        dot_compare(now.ttl.dot, before.ttl.dot) != 0 or now.ttl.deadline != before.ttl.deadline
        or dot_compare(now.reset, before.reset) != 0 or dot_compare(now.removal, before.removal) != 0
    )


cdef bint may_lapse(Keyspace keys, const Standing* before) noexcept nogil:
    return (keys.head.has_expiry or keys.head.has_lifetimes or before.ttl.deadline) and has_unstable_updates(keys)


cdef Lapse find_lapse(ExpiryConflicts conflicts):
    if not conflicts.has_lapses:
        return None
    key = copied(conflicts.keys.loaded_key())
    cdef Lapse lapse
    for lapse in [each for each in conflicts.waiting.get(key) + conflicts.due.get(key) if type(each) is Lapse]:
        if lapse.before.updated == last_own_update(conflicts.keys):
            if lapse.stable == _count_stable(conflicts.keys, &lapse.latest):
                return lapse
    return None


cdef int _count_stable(Keyspace keys, const Standing* now) noexcept nogil:
    return (
        <int>_is_collectable(keys, now.reset) + <int>_is_collectable(keys, now.removal)
        + <int>_is_collectable(keys, now.ended) + <int>_is_collectable(keys, now.written)
    )


cdef bint _has_lost_note(Keyspace keys, const Standing* before) noexcept nogil:
    """Whether the TTL has arrived after this store's last update, and a restart may have interrupted that backlog."""
    return before.updated <= keys.opened_at and has_passed(before.ttl, <int64_t>(before.updated >> 16)) and (
        not is_own(keys, before.ttl.dot.origin)
    )


cdef int follow_lapse(
    ExpiryConflicts conflicts, const Standing* before, uint64_t writer, Dot previous, Slice state
) except -1:
    cdef Keyspace keys = conflicts.keys
    cdef Lapse lapse = find_lapse(conflicts)
    if lapse is None:
        if writer == 0:
            return 0
        lapse = Lapse()
        lapse.key, lapse.before, lapse.is_recorded = copied(keys.loaded_key()), before[0], True
        lapse.writers[writer] = keys.clock.now_ms()
        if _has_lost_note(keys, before):
            lapse.before.ttl = no_ttl_write()
    if before.ttl.deadline == lapse.before.ttl.deadline:
        lapse.before.at_ms = before.at_ms
    if state.size and not lapse.state:
        lapse.previous, lapse.state = previous, copied(state)
    lapse.decide(keys)
    conflicts.queue(lapse)
    conflicts.has_lapses = True
    return 0


cdef int show_removals(ExpiryConflicts conflicts, Dot previous, Slice state) except -1:
    """A state does not tell this store's removals from those of the end, so the third one would undo them."""
    cdef Keyspace keys = conflicts.keys
    cdef Lapse lapse = find_lapse(conflicts)
    if not keys.head.collection_count or (lapse is not None and lapse.is_over):
        return 0
    cdef Leftovers repair = Leftovers()
    repair.key, repair.is_recorded, repair.ttl = copied(keys.loaded_key()), True, keys.head.lifetimes.ended
    repair.previous, repair.state = previous, copied(state)
    repair.plan(keys, [b""])
    return conflicts.queue(repair)


# ---- the decision ----


cdef inline bint _is_collectable(Keyspace keys, Dot dot) noexcept nogil:
    """Whether this store has had the update, although its head may no longer show that."""
    return vector_covers(keys.key_horizon(), dot.origin, dot.timestamp)


cdef bint _is_removed(Keyspace keys, const Standing* before, const Standing* now) noexcept nogil:
    """Whether a newer delete or replacement has arrived, or a restart that had not seen the TTL."""
    cdef Dot dropped = keys.head.lifetimes.dropped.dot if keys.head.has_lifetimes else Dot(0, 0)
    if dot_compare(now.reset, before.reset) > 0 and dot_compare(now.reset, before.ttl.dot) > 0:
        if dot_compare(dropped, before.ttl.dot) < 0 and not _is_collectable(keys, now.reset):
            return True
    if dot_compare(now.removal, before.removal) <= 0 or dot_compare(now.removal, before.ttl.dot) <= 0:
        return False
    # The changes of a replacement count once, as they do in a state.
    if dot_compare(now.removal, keys.head.replacement.dot) == 0 and before.ttl.dot.origin == now.removal.origin:
        if before.ttl.dot.timestamp > keys.head.replacement.after:
            return False
    return not _is_collectable(keys, now.removal)


cdef TtlWrite _own_or_missed_ttl(Keyspace keys, TtlWrite own, Dot removal) noexcept nogil:
    """The newer of `own` and a TTL that the newest reset has overwritten unseen."""
    cdef TtlWrite write = newest_ttl_write(&keys.head)
    if dot_compare(write.dot, keys.head.replacement.dot) == 0 or _is_collectable(keys, write.dot):
        return own
    if keys.head.has_lifetimes and dot_compare(write.dot, keys.head.lifetimes.dropped.dot) <= 0:
        return own
    if dot_compare(write.dot, removal) >= 0 and dot_compare(write.dot, newest_reset(&keys.head)) >= 0:
        return own
    return write if dot_compare(own.dot, write.dot) < 0 else own


cdef TtlWrite _lifetime_ttl(Keyspace keys, TtlWrite own, Dot removal) noexcept nogil:
    """The newest TTL that updates with the TTL `own` could have had at the newest reset."""
    cdef TtlWrite dropped = keys.head.lifetimes.dropped if keys.head.has_lifetimes else no_ttl_write()
    own = _own_or_missed_ttl(keys, own, removal)
    return dropped if dot_compare(dropped.dot, own.dot) > 0 and not _is_collectable(keys, dropped.dot) else own


cdef bint _is_eviction_of(const Head* head, Dot ttl) noexcept nogil:
    cdef Reader ends = reader_of(buffer_slice(&head.lifetimes.ends))
    cdef LifetimeEnd end
    while next_lifetime_end(&ends, &end):
        if end.cause == KEY_EVICTION and dot_compare(end.ttl, ttl) == 0:
            return True
    return False


cdef inline bint _had_expired(Keyspace keys, const Standing* before) noexcept nogil:
    """Whether the TTL had passed while the key had it, or by the clock of the newest reset."""
    return has_passed(before.ttl, max(before.at_ms, <int64_t>(newest_reset(&keys.head).timestamp >> 16)))


cdef bint _has_ended(Keyspace keys, const Standing* before, const Standing* now) noexcept nogil:
    """Whether another replica has ended the lifetime of the updates."""
    if now.ended.timestamp == 0 or not (dot_compare(now.ended, before.ended) > 0 or _is_removed(keys, before, now)):
        return False
    cdef TtlWrite own = _own_or_missed_ttl(keys, before.ttl, now.removal)
    cdef int order = dot_compare(now.ended, own.dot)
    if order == 0:
        # Without an expiry time, this store's updates have followed the removal of the expired key.
        return own.deadline != 0 and (before.holds or _had_expired(keys, before))
    return order > 0 and not _is_collectable(keys, now.ended) and (
        _had_expired(keys, before) or _is_eviction_of(&keys.head, now.ended)
    )


cdef bint _is_over(Keyspace keys, const Standing* before, const Standing* now) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef int64_t now_ms = max(keys.clock.now_ms(), <int64_t>(now.reset.timestamp >> 16))
    if _has_ended(keys, before, now):
        return True
    if not _had_expired(keys, before):
        return False
    if not _is_removed(keys, before, now):
        # A repair is taken back once its TTL has passed.
        return before.is_repaired and not head_expired(head, now_ms) and has_passed(
            ttl_of_survivors(head, &keys.nothing), now_ms
        )
    # A SET keeps concurrent increments, and a state does not show whether a delete has preceded it.
    if head.has_register and not head.tombstone and dot_compare(head_write_dot(head), before.ttl.dot) > 0:
        return False
    return has_passed(_lifetime_ttl(keys, before.ttl, now.removal), now_ms)
