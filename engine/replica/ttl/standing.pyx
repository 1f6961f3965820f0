"""Reading a key's `Standing` from its head; see standing.pxd."""

from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.state cimport Head, TtlWrite, head_deadline, head_write_dot
from everwrite.crdt.ttl.lifetimes cimport (
    OTHER_END, LifetimeEnd, explicit_ttl, is_repaired, is_unseen_ttl, newest_reset, next_lifetime_end, no_ttl_write,
    rests_on_repair, ttl_after_resets, ttl_holds, ttl_of_survivors, unrepaired_ttl,
)
from everwrite.crdt.ttl.ttl_writes cimport deciding_write, has_unseen_ttl
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.ttl.expiry_repairs cimport is_own, last_own_update
from everwrite.util.coding cimport Reader, buffer_slice, empty_slice, reader_of


cdef inline Dot _newer_of(Dot a, Dot b) noexcept nogil:
    return a if dot_compare(a, b) >= 0 else b


cdef Standing standing_of(Keyspace keys) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef Standing now
    now.written, now.reset, now.updated = explicit_ttl(head).dot, newest_reset(head), last_own_update(keys)
    now.removal, now.ended = head.replacement.dot, Dot(0, 0)
    # The delete of a key that has never had a TTL writes no record.
    if head.has_register and head.tombstone:
        now.removal = _newer_of(now.removal, head.dot)
    if head.has_lifetimes:
        now.ended = head.lifetimes.ended
        if not head.has_register or dot_compare(head.lifetimes.deletion, head.dot) <= 0:    # else it has yielded
            now.removal = _newer_of(now.removal, head.lifetimes.deletion)
    _find_ttl(keys, &now)
    _find_extension(keys, &now)
    return now


cdef void _find_ttl(Keyspace keys, Standing* now) noexcept nogil:
    cdef const Head* head = &keys.head
    now.ttl, now.holds, now.is_repaired = ttl_after_resets(head), True, rests_on_repair(head)
    now.at_ms = keys.clock.now_ms() if head_deadline(head) else 0
    if now.is_repaired:
        now.ttl = ttl_of_survivors(head, &keys.nothing)
        if now.ttl.deadline != head_deadline(head):
            now.ttl = TtlWrite(head.lifetimes.restart, head_deadline(head), 0)
        now.holds = ttl_holds(head, now.ttl)
    elif dot_compare(now.written, now.reset) >= 0 and (head.ttl_count or is_repaired(head)):
        now.holds = dot_compare(unrepaired_ttl(head).dot, now.ttl.dot) == 0


cdef void _find_extension(Keyspace keys, Standing* now) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef Reader ends = reader_of(buffer_slice(&head.lifetimes.ends) if head.has_lifetimes else empty_slice())
    cdef LifetimeEnd end
    now.extension, now.refill_saw = _own_ttl(keys, now), now.reset
    now.begun = now.value = _newer_of(now.removal, head_write_dot(head))
    if is_own(keys, now.reset.origin):
        now.refill_saw = head.lifetimes.reset_saw if head.has_lifetimes else Dot(0, 0)
    while next_lifetime_end(&ends, &end):
        if end.cause < OTHER_END:
            now.begun = _newer_of(now.begun, end.dot)
        if now.extension.deadline == 0 and dot_compare(end.ttl, now.extension.dot) == 0:
            now.extension = no_ttl_write()      # it is no PERSIST: the removal of leftovers has ended it


cdef TtlWrite _own_ttl(Keyspace keys, const Standing* now) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef TtlWrite write
    if dot_compare(now.written, now.reset) >= 0 and not now.is_repaired:
        write = unrepaired_ttl(head)
        if head.has_register and dot_compare(write.dot, head_write_dot(head)) < 0:
            return no_ttl_write()
        return write if is_own(keys, write.dot.origin) else no_ttl_write()
    # The refill of a key that was emptied in time drops the TTL, as PERSIST does.
    if dot_compare(now.written, now.reset) < 0 and is_own(keys, now.reset.origin):
        if head.has_lifetimes and dot_compare(head.lifetimes.restart, now.reset) >= 0:
            return TtlWrite(now.reset, 0, 0)
        return no_ttl_write()
    write = explicit_ttl(head)
    if head.has_lifetimes and has_unseen_ttl(&head.lifetimes.unseen, write.dot):
        write = deciding_write(&head.lifetimes.unseen, Dot(0, 0))
    return write if is_own(keys, write.dot.origin) and is_unseen_ttl(head, write.dot) else no_ttl_write()
