"""The one join of states; see join.pxd for its laws."""

from libc.stdint cimport uint64_t
from libc.string cimport memmove

from everwrite.crdt.change cimport dot_at
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.release_0_6.ttl_writes cimport join_ttl_write, join_ttl_writes
from everwrite.crdt.state cimport (
    Collection, Element, Head, Replacement, Row, TtlWrite, element_add_dot, head_collection, head_is_fold, rows_find,
    rows_insert, rows_insert_at, total_count,
)
from everwrite.crdt.ttl.entries cimport join_lifetime
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status


cdef bint seen_covers(const Seen* seen, Dot dot) noexcept nogil:
    cdef Dot other
    cdef size_t i
    if seen.rows != NULL:
        return _covers(seen.rows, seen.row_count, dot)
    if dot.origin == seen.own.origin and dot.timestamp == seen.own.timestamp:
        return True
    for i in range(seen.dot_count):
        other = dot_at(seen.dots, i)
        if other.origin == dot.origin:
            if other.timestamp == dot.timestamp or (seen.vector and other.timestamp > dot.timestamp):
                return True
    return False


cdef inline int _join_row(Row* mine, const Row* theirs, uint64_t here, uint64_t there) noexcept nogil:
    """One origin's row: each part by its newer timestamp.

    `here` and `there` are the origin's contexts on the two sides, or 0. A total that one side has seen and no longer
    has was reset, and collected there.
    """
    # No branches: which side of a row is newer can't be predicted.
    cdef bint context = theirs.context > mine.context
    cdef bint counter = ((theirs.counter > mine.counter) & (theirs.counter > here)) | (
        (mine.counter > theirs.counter) & (mine.counter <= there)
    )
    cdef bint floor = theirs.floor > mine.floor
    cdef bint seen = theirs.seen > mine.seen
    mine.basis = theirs.basis if context else mine.basis
    mine.context = theirs.context if context else mine.context
    mine.counter = theirs.counter if counter else mine.counter
    mine.total = theirs.total if counter else mine.total
    mine.fraction = theirs.fraction if counter else mine.fraction
    mine.floor = theirs.floor if floor else mine.floor
    mine.floor_total = theirs.floor_total if floor else mine.floor_total
    mine.floor_fraction = theirs.floor_fraction if floor else mine.floor_fraction
    mine.seen = theirs.seen if seen else mine.seen
    return Outcome.CHANGED if context | counter | floor | seen else Outcome.UNCHANGED


cdef int add_total(Row** rows, size_t* size, size_t* capacity, const Row* row) noexcept nogil:
    cdef Row* held = rows[0]
    cdef Row* end = held + size[0]
    while held < end and held.origin <= row.origin and (
        held.origin < row.origin or held.floor > max(row.floor, row.counter)
    ):
        held += 1
    # Two rows are of one total if their ranges of time overlap.
    if held == end or held.origin != row.origin or max(held.floor, held.counter) < row.floor:
        if (held := rows_insert_at(rows, size, capacity, held - rows[0], row.origin)) == NULL:
            return Status.ERR_MEMORY
    return min(_join_row(held, row, 0, 0), 0)


cdef void _forget_removed(Row* row, const Row* others, size_t count, uint64_t context) noexcept nogil:
    """Clear a total that the other side has seen, and no longer has."""
    cdef size_t i
    for i in range(count):
        context = 0 if others[i].counter == row.counter else context
    if row.counter <= context:
        row.counter = row.total = row.fraction = 0


cdef int _join_totals(
    Row** rows, size_t* size, size_t* capacity, size_t at, const Row* theirs, size_t count, uint64_t here,
    uint64_t there,
) noexcept nogil:
    """`_join_row` for an origin that may have several totals. Its rows begin at `at`."""
    cdef Row* mine = &rows[0][at]
    cdef size_t i, kept = 1, held = total_count(mine, rows[0] + size[0]), others = size[0] - held
    if held == count == 1:
        return _join_row(mine, theirs, here, there)
    cdef uint64_t before = hash64(slice_of(mine, held * sizeof(Row)), 0)
    cdef uint64_t reset = max(mine[held - 1].floor, theirs[count - 1].floor)
    cdef Row row, first = mine[0]
    _join_row(&first, theirs, here, there)
    for i in range(held):
        _forget_removed(&mine[i], theirs, count, there)
    for row in theirs[:count]:
        _forget_removed(&row, &rows[0][at], size[0] - others, here)
        if add_total(rows, size, capacity, &row) < 0:
            return Status.ERR_MEMORY
    mine, held = &rows[0][at], size[0] - others
    mine[0] = first
    for i in range(1, held):
        mine[i].context = mine[i].seen = mine[i].basis = 0
        if mine[i].counter > max(mine[i].floor, reset):
            mine[kept] = mine[i]
            kept += 1
    memmove(mine + kept, mine + held, (others - at) * sizeof(Row))
    size[0] = others + kept
    return Outcome.CHANGED * (hash64(slice_of(mine, kept * sizeof(Row)), 0) != before)


cdef int join_rows(Row** mine, size_t* size, size_t* capacity, const Row* theirs, size_t count) noexcept nogil:
    cdef int outcome = Outcome.UNCHANGED
    cdef size_t totals, at = 0, i = 0
    while i < count:
        # Both are sorted: one walk.
        while at < size[0] and mine[0][at].origin < theirs[i].origin:
            at += 1
        if at == size[0] or mine[0][at].origin != theirs[i].origin:
            if rows_insert_at(mine, size, capacity, at, theirs[i].origin) == NULL:
                return Status.ERR_MEMORY
        totals = total_count(&theirs[i], theirs + count)
        outcome |= _join_totals(mine, size, capacity, at, &theirs[i], totals, mine[0][at].context, theirs[i].context)
        i += totals
    return outcome


cdef uint64_t _context_of(const Row* rows, size_t size, uint64_t origin) noexcept nogil:
    cdef const Row* row = rows_find(rows, size, origin)
    return 0 if row == NULL else row.context


cdef inline bint _covers(const Row* rows, size_t size, Dot dot) noexcept nogil:
    cdef const Row* row = rows_find(rows, size, dot.origin)
    return row != NULL and row.context >= dot.timestamp


cdef bint drop_empty_rows(Element* element) noexcept nogil:
    cdef size_t i, kept = 0
    for i in range(element.row_count):
        if element.rows[i].counter or element.rows[i].floor:
            element.rows[kept] = element.rows[i]
            kept += 1
    element.row_count = kept
    return kept != 0 or element.size != 0


cdef int _join_element_rows(
    Element* mine, const Row* context, size_t context_size, const Element* theirs, const Seen* seen
) noexcept nogil:
    """The rows of an element, whose contexts stand in the heads of the key."""
    cdef int outcome = Outcome.UNCHANGED
    cdef size_t i
    cdef uint64_t origin
    cdef Row* row
    if seen.rows == NULL:
        return join_rows(&mine.rows, &mine.row_count, &mine.row_capacity, theirs.rows, theirs.row_count)
    for i in range(mine.row_count):
        row = &mine.rows[i]
        if row.counter and rows_find(theirs.rows, theirs.row_count, row.origin) == NULL:
            _forget_removed(row, NULL, 0, _context_of(seen.rows, seen.row_count, row.origin))
            outcome |= Outcome.CHANGED * (row.counter == 0)
    for i in range(theirs.row_count):
        origin = theirs.rows[i].origin
        if i and theirs.rows[i - 1].origin == origin:
            continue
        row = rows_insert(&mine.rows, &mine.row_count, &mine.row_capacity, origin)
        if row == NULL:
            return Status.ERR_MEMORY
        outcome |= _join_totals(
            &mine.rows, &mine.row_count, &mine.row_capacity, row - mine.rows, &theirs.rows[i],
            total_count(&theirs.rows[i], theirs.rows + theirs.row_count), _context_of(context, context_size, origin),
            _context_of(seen.rows, seen.row_count, origin),
        )
    drop_empty_rows(mine)
    return outcome


cdef inline void _end_register(Head* head) noexcept nogil:
    head.tombstone, head.value.size, head.rank = True, 0, head.rank if head.yields else 0


cdef int join_register(
    Head* mine, Dot dot, bint tombstone, Slice value, Dot over, uint64_t rank, bint yields
) noexcept nogil:
    """The newer dot wins. With the same dot, the tombstone does: the write ended at its deadline.

    `over` is the write that the incoming one replaced (0, 0: none): when that isn't what
    stands here, the two were concurrent, and the loser's dot is kept for the curious.
    A fold and a write that `yields` compete with their `rank` first. A fold is no conflict. It repeats only stable
    yielding writes, so one above its rank is newer than its content, unless a plain write has defeated that.
    """
    cdef int order, outcome
    cdef uint64_t held = mine.rank or mine.dot.timestamp, given = rank or dot.timestamp
    if not rank:
        mine.overwritten = max(mine.overwritten, dot.timestamp)
    elif yields and head_is_fold(mine) and rank >= mine.overwritten:
        given = dot.timestamp
    elif mine.yields and not yields and mine.rank >= mine.overwritten:
        held = mine.dot.timestamp
    order = dot_compare(mine.dot, dot) if mine.has_register else -1
    if mine.has_register and order and held != given:
        order = 1 if held > given else -1
    if order == 0:
        if tombstone and not mine.tombstone:
            _end_register(mine)
            return Outcome.CHANGED
        return Outcome.UNCHANGED
    outcome = Outcome.CHANGED if order < 0 else Outcome.UNCHANGED
    if mine.has_register and mine.dot.origin != dot.origin and not (head_is_fold(mine) or (rank and not yields)):
        if order > 0:
            outcome |= Outcome.CONFLICT
            if not mine.has_lost or dot_compare(dot, mine.lost) > 0:
                mine.has_lost, mine.lost = True, dot
        elif not (mine.dot.origin == over.origin and mine.dot.timestamp <= over.timestamp):
            outcome |= Outcome.CONFLICT
            mine.has_lost, mine.lost = True, mine.dot
    if order < 0:
        mine.has_register = True
        mine.dot, mine.rank, mine.yields = dot, rank, yields
        mine.tombstone = tombstone
        mine.value = value
        if tombstone:
            mine.value.size = 0
    return outcome


cdef int join_expiry(Head* mine, Dot dot, long long deadline, int condition=0) noexcept nogil:
    """The newer dot wins. With the same dot, the side does that knows that the deadline was reached (0)."""
    if condition or mine.ttl_count:
        return join_ttl_write(mine, TtlWrite(dot, deadline, condition)) or <int>Outcome.CHANGED
    cdef int order = dot_compare(mine.expiry_dot, dot) if mine.has_expiry else -1
    if order > 0 or (order == 0 and (deadline or mine.deadline == 0)):
        return Outcome.UNCHANGED
    mine.has_expiry, mine.expiry_dot, mine.deadline = True, dot, deadline
    return Outcome.CHANGED


cdef Replacement join_replacement(Head* mine, Replacement theirs) noexcept nogil:
    cdef Replacement loser = theirs
    cdef int order = dot_compare(mine.replacement.dot, theirs.dot)
    if order < 0:
        loser = mine.replacement
        mine.replacement = theirs
    elif order == 0:
        loser.dot.timestamp = 0
    return loser


cdef int _join_registers(Head* mine, const Head* theirs) noexcept nogil:
    """A write that one side has seen and no longer has is over, even if what came after it has been collected there."""
    cdef Dot none = Dot(0, 0)
    cdef bint seen_here = theirs.has_register and _covers(mine.rows, mine.size, theirs.dot)
    cdef bint seen_there = mine.has_register and _covers(theirs.rows, theirs.size, mine.dot)
    if mine.has_register and theirs.has_register and dot_compare(mine.dot, theirs.dot) == 0:
        return join_register(mine, theirs.dot, theirs.tombstone, theirs.value, none, theirs.rank, theirs.yields)
    if seen_there and (seen_here or not theirs.has_register):
        # Its tombstone stays: what is concurrent with it and older must not show here.
        if seen_here and dot_compare(theirs.dot, mine.dot) > 0:
            mine.dot, mine.rank, mine.yields = theirs.dot, theirs.rank, theirs.yields
        elif mine.tombstone:
            return Outcome.UNCHANGED
        _end_register(mine)
        return Outcome.CHANGED
    if not theirs.has_register or seen_here:
        return Outcome.UNCHANGED
    if seen_there:
        mine.has_register = False
    return join_register(mine, theirs.dot, theirs.tombstone, theirs.value, none, theirs.rank, theirs.yields)


cdef int _join_deadlines(Head* mine, const Head* theirs) noexcept nogil:
    """As of registers: a deadline that one side has seen and no longer has is over."""
    if mine.ttl_count or theirs.ttl_count:
        return join_ttl_writes(mine, theirs) or <int>Outcome.CHANGED
    if theirs.has_expiry:
        if mine.has_expiry and dot_compare(mine.expiry_dot, theirs.expiry_dot) == 0:
            return join_expiry(mine, theirs.expiry_dot, theirs.deadline)
        # Release 0.6 gives a TTL to the delete that has missed it. This side may have that delete without the TTL.
        if _covers(mine.rows, mine.size, theirs.expiry_dot) and not (
            mine.has_expiry and mine.tombstone and dot_compare(mine.dot, theirs.expiry_dot) == 0
        ):
            return Outcome.UNCHANGED
        return join_expiry(mine, theirs.expiry_dot, theirs.deadline)
    if mine.has_expiry and _covers(theirs.rows, theirs.size, mine.expiry_dot):
        mine.has_expiry = False
        return Outcome.CHANGED
    return Outcome.UNCHANGED


cdef int join_head(Head* mine, const Head* theirs) noexcept nogil:
    """All of a head but the element counts and the replacement, which are joined with the elements."""
    cdef int i, status, outcome = Outcome.UNCHANGED
    cdef Collection* held
    if (mine.has_record or theirs.has_record) and (status := join_lifetime(mine, theirs)) < 0:
        return status
    mine.overwritten = max(mine.overwritten, theirs.overwritten)
    outcome |= _join_registers(mine, theirs)
    if (status := _join_deadlines(mine, theirs)) < 0:
        return status
    outcome |= status
    for i in range(theirs.collection_count):
        held = head_collection(mine, theirs.collections[i].kind)
        if held == NULL:
            return Status.ERR_MEMORY
        if dot_compare(theirs.collections[i].newest, held.newest) > 0:
            held.newest = theirs.collections[i].newest
            outcome |= Outcome.CHANGED
    status = join_rows(&mine.rows, &mine.size, &mine.capacity, theirs.rows, theirs.size)
    return status if status < 0 else outcome | status


cdef bint has_dot(const Element* element, Dot dot) noexcept nogil:
    cdef size_t i
    for i in range(element.size):
        if dot_compare(element.dots[i].dot, dot) == 0:
            return True
    return False


cdef int join_element(
    Element* mine, const Row* context, size_t context_size, const Element* theirs, const Seen* seen
) noexcept nogil:
    """Add-wins: a write stays unless the side that lacks it has seen it.

    `context` is the causal context of the key on this side, before this join.
    """
    cdef int status, outcome = Outcome.UNCHANGED
    cdef size_t i, kept = 0
    for i in range(mine.size):
        if has_dot(theirs, mine.dots[i].dot) or not seen_covers(seen, mine.dots[i].dot):
            mine.dots[kept] = mine.dots[i]
            kept += 1
    cdef bint removed_some = kept < mine.size
    outcome = Outcome.CHANGED if removed_some else Outcome.UNCHANGED
    if (removed_some or seen.dot_count) and kept and theirs.size == 0:
        outcome |= Outcome.CONFLICT     # a removal has met a write that it had not seen, which stays
    mine.size = kept
    for i in range(theirs.size):
        if not has_dot(mine, theirs.dots[i].dot) and not _covers(context, context_size, theirs.dots[i].dot):
            if element_add_dot(mine, theirs.dots[i].dot, theirs.dots[i].value, theirs.dots[i].yields) < 0:
                return Status.ERR_MEMORY
            outcome |= Outcome.CHANGED
    status = _join_element_rows(mine, context, context_size, theirs, seen)
    return status if status < 0 else outcome | status
