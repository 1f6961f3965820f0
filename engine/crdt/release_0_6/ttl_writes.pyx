"""Joining and evaluating conditional writes of a TTL; see ttl_writes.pxd."""

from libc.stdint cimport int64_t
from libc.string cimport memcpy, memmove

from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.state cimport (
    IF_FIRST, IF_GREATER, IF_LESS, IF_SET, TTL_EVICTED, TTL_WRITES_MAX, Head, TtlWrite, head_context, head_reserve_ttls,
    head_write_dot,
)
from everwrite.util.status cimport Status


cdef struct TtlList:
    TtlWrite writes[2 * TTL_WRITES_MAX]     # sorted by dot
    int count


cdef void _list_ttls(const Head* head, TtlList* into) noexcept nogil:
    into.count = (head.ttl_count or 1) if head.has_expiry else 0
    into.writes[0] = TtlWrite(head.expiry_dot, head.deadline, 0)
    if head.ttl_count:
        memcpy(into.writes, head.ttls, head.ttl_count * sizeof(TtlWrite))


cdef void _remove_ttl(TtlList* ttls, int at) noexcept nogil:
    ttls.count -= 1
    memmove(&ttls.writes[at], &ttls.writes[at + 1], (ttls.count - at) * sizeof(TtlWrite))


cdef inline int _ttl_stage(const TtlWrite* write) noexcept nogil:
    """One dot is written, then perhaps evicted, then ended."""
    return 3 if write.deadline == 0 else 2 if write.condition == TTL_EVICTED else write.condition > TTL_EVICTED


cdef void _insert_ttl(TtlList* ttls, TtlWrite write) noexcept nogil:
    cdef int at = 0, ahead
    while at < ttls.count and dot_compare(ttls.writes[at].dot, write.dot) < 0:
        at += 1
    if at < ttls.count and dot_compare(ttls.writes[at].dot, write.dot) == 0:
        ahead = _ttl_stage(&write) - _ttl_stage(&ttls.writes[at])
        if ahead < 0 or (ahead == 0 and write.deadline >= ttls.writes[at].deadline):
            return
    else:
        memmove(&ttls.writes[at + 1], &ttls.writes[at], (ttls.count - at) * sizeof(TtlWrite))
        ttls.count += 1
    ttls.writes[at] = write


cdef bint _is_superseded(const TtlList* ttls, int at) noexcept nogil:
    """Whether a later write makes this one irrelevant, whatever else arrives."""
    cdef const TtlWrite* write = &ttls.writes[at]
    cdef const TtlWrite* later
    cdef int i
    for i in range(at + 1, ttls.count):
        later = &ttls.writes[i]
        if later.condition in (0, TTL_EVICTED):
            return True
        # The oldest write stays, for `_drop_cleared_ttls`.
        if at == 0 or later.condition != write.condition or later.condition == IF_FIRST:
            continue
        if later.condition == IF_SET or (
            later.deadline >= write.deadline if later.condition == IF_GREATER else later.deadline <= write.deadline
        ):
            return True
    return False


cdef void _reduce_ttls(const Head* head, TtlList* ttls) noexcept nogil:
    cdef int at = 0
    # A yielding register can still lose against an older one, which the writes between them then apply to.
    cdef Dot cleared = Dot(0, head.overwritten) if head.yields else head_write_dot(head)
    while ttls.count and head.has_register and dot_compare(ttls.writes[0].dot, cleared) < 0:
        _remove_ttl(ttls, 0)
    while at < ttls.count:
        if _is_superseded(ttls, at):
            _remove_ttl(ttls, at)
        else:
            at += 1
    while ttls.count > TTL_WRITES_MAX:
        _remove_ttl(ttls, 1)    # the first to be superseded by a late unconditional write


cdef inline int _deciding_ttl(const Head* head, const TtlWrite* writes, int count) noexcept nogil:
    cdef int first = 0
    while head.yields and first < count and writes[count - 1].condition:
        if dot_compare(writes[first].dot, head.dot) >= 0:
            break
        first += 1
    # Updates that have survived a delete must still expire.
    cdef int deciding = _last_holding(writes + first, count - first, head.tombstone or not head.has_register)
    return deciding + first if deciding >= 0 else -1


cdef int _last_holding(const TtlWrite* writes, int count, bint first_holds) noexcept nogil:
    """The index of the last write whose condition holds; -1 if there is none."""
    cdef int i, condition, deciding = -1
    cdef int64_t given, held = 0
    cdef bint holds, by_nx = False
    for i in range(count):
        given, condition = writes[i].deadline, writes[i].condition
        if condition in (0, TTL_EVICTED) or (i == 0 and first_holds):
            holds = True
        elif condition == IF_FIRST:
            # Of two NX either could have been first. The longer TTL is right also if a GT has followed.
            holds = held <= <int64_t>(writes[i].dot.timestamp >> 16) or (by_nx and given > held)
        elif held == 0:
            holds = condition == IF_LESS
        else:
            holds = condition & ~TTL_EVICTED == IF_SET or (given > held if condition == IF_GREATER else given < held)
        by_nx = by_nx or holds if condition == IF_FIRST else by_nx and condition == IF_GREATER
        if holds:
            deciding, held = i, given
    return deciding


cdef int _store_ttls(Head* head, TtlList* ttls) noexcept nogil:
    head.has_expiry, head.expiry_dot = ttls.count != 0, ttls.writes[ttls.count - 1].dot if ttls.count else Dot(0, 0)
    _reduce_ttls(head, ttls)
    cdef int deciding = _deciding_ttl(head, ttls.writes, ttls.count)
    head.deadline, head.ttl_count = ttls.writes[deciding].deadline if deciding >= 0 else 0, 0
    if ttls.count and ttls.writes[ttls.count - 1].condition:
        if head_reserve_ttls(head) < 0:
            return Status.ERR_MEMORY
        memcpy(head.ttls, ttls.writes, ttls.count * sizeof(TtlWrite))
        head.ttl_count = ttls.count
    return Status.OK


cdef int join_ttl_write(Head* mine, TtlWrite write) noexcept nogil:
    cdef TtlList ttls
    _list_ttls(mine, &ttls)
    _insert_ttl(&ttls, write)
    return _store_ttls(mine, &ttls)


cdef void _drop_cleared_ttls(TtlList* ttls, const Head* other) noexcept nogil:
    """Drop what the other side has seen before its oldest write: it has collected the update that cleared that."""
    cdef Dot dot, oldest = other.ttls[0].dot if other.ttl_count else other.expiry_dot
    cdef int at
    for at in range(ttls.count - 1, -1, -1):
        dot = ttls.writes[at].dot
        if head_context(other, dot.origin) >= dot.timestamp and (not other.has_expiry or dot_compare(dot, oldest) < 0):
            _remove_ttl(ttls, at)


cdef int join_ttl_writes(Head* mine, const Head* theirs) noexcept nogil:
    cdef TtlList held, given
    cdef int i
    _list_ttls(mine, &held)
    _list_ttls(theirs, &given)
    _drop_cleared_ttls(&held, theirs)
    _drop_cleared_ttls(&given, mine)
    for i in range(given.count):
        _insert_ttl(&held, given.writes[i])
    return _store_ttls(mine, &held)


cdef int prune_ttl_writes(Head* head, Dot defeated) noexcept nogil:
    cdef TtlList ttls
    cdef int at
    _list_ttls(head, &ttls)
    for at in range(ttls.count - 1, -1, -1):
        if ttls.writes[at].dot.origin == defeated.origin and ttls.writes[at].dot.timestamp <= defeated.timestamp:
            _remove_ttl(&ttls, at)
    return _store_ttls(head, &ttls)
