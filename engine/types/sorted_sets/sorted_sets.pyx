"""Sorted sets; see sorted_sets.pxd."""

from libc.math cimport INFINITY, isfinite, isnan, nextafter
from libc.stdint cimport SIZE_MAX, UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.element_cursor cimport aim_at_order
from everwrite.crdt.scores cimport (
    SCORE_SIZE, element_score, of_sortable, score_bits, score_of_bits, sortable, store_score,
)
from everwrite.crdt.state cimport (
    IF_FIRST, IF_GREATER, IF_LESS, KIND_SORTED_SET, MAX_KEY, Element, Row, element_live, head_count, head_find,
    rows_find, rows_insert, rows_insert_at,
)
from everwrite.keys.deltas cimport (
    delta_begin, delta_begin_total, delta_end, put_element, put_element_total, put_removals, restart_of,
)
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.order_index cimport make_order_key, order_place
from everwrite.keys.ranks cimport NEAR, rank_find, rank_of
from everwrite.storage.walk cimport walk_free, walk_next, walk_prepare
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_reserve, buffer_slice, load_u64_big, malloc_zeroed, put_bytes, slice_compare, slice_of,
    store_u64_big,
)
from everwrite.util.status cimport Status, fault_corrupt, fault_key


cdef enum:
    COUNTED_BY_WALK = 16    # members of a range, in a sorted set that has its index of ranks already
    UNMEASURED_SELECTION_BYTES = 1 << 20


cdef struct Position:
    # A walk in the loaded key, and the member that it stands on.
    Members it
    Slice member
    double score


cdef struct Record:
    # Precedes each member's bytes while a selection is collected.
    double score
    size_t size


cdef int _put_score(Keyspace keys, Slice member, double score, int flags) noexcept nogil:
    cdef uint8_t value[SCORE_SIZE + 1]
    cdef uint8_t condition = (
        IF_GREATER if flags & SortedSetFlag.SCORE_GREATER else IF_LESS if flags & SortedSetFlag.SCORE_LESS
        else IF_FIRST if flags & SortedSetFlag.SCORE_NEW else 0
    )
    cdef size_t size = SCORE_SIZE + (condition != 0 and keys.is_shared(keys.loaded_key()))
    store_score(value, score)
    value[<int>SCORE_SIZE] = condition
    return put_element(keys, KIND_SORTED_SET, member, ELEMENT_WRITE, slice_of(value, size), 0, True)


cdef int op_sorted_set_add(
    Keyspace keys, Slice key, const Slice* members, const double* scores, size_t count, int flags,
    int64_t* added, int64_t* changed
) noexcept nogil:
    cdef bint begun = False
    cdef bint live
    cdef double score
    cdef size_t i
    cdef int status = keys.begin_as(key, KIND_SORTED_SET)
    added[0] = 0
    changed[0] = 0
    if status < 0:
        return status
    for i in range(count):
        if members[i].size > <size_t>MAX_KEY:
            return fault_key(Status.ERR_TOO_LARGE, key)
        if isnan(scores[i]):
            return fault_key(Status.ERR_NOT_A_NUMBER, key)
    for i in range(count):
        status = keys.load_element(KIND_SORTED_SET, members[i])
        if status < 0:
            return status
        live = not keys.absent and element_live(&keys.element)
        if flags & (SortedSetFlag.SCORE_OLD if not live else SortedSetFlag.SCORE_NEW):
            continue
        score = element_score(&keys.element) if live else 0.0
        if live and (
            (flags & SortedSetFlag.SCORE_GREATER and not scores[i] > score)
            or (flags & SortedSetFlag.SCORE_LESS and not scores[i] < score)
        ):
            continue
        if not begun:
            begun = True
            status = delta_begin(keys)
            status = status or put_removals(keys, KIND_SORTED_SET)
            if status >= 0:
                # Writing the removals goes through elements, too.
                status = keys.load_element(KIND_SORTED_SET, members[i])
            if status < 0:
                return status
        if _put_score(keys, members[i], scores[i], flags) != 0:
            return Status.ERR_MEMORY
        added[0] += not live
        changed[0] += not live or scores[i] != score
    return delta_end(keys) if begun else Status.OK


cdef int _fit_total(Keyspace keys, bint anew, double* total, double* shown) noexcept nogil:
    """Correct this origin's new running total so that the loaded member scores *shown, or as close as floats allow.

    Float addition is not associative: base + (a + b) may differ from (base + a) + b, which the caller expects.
    Sets *shown to the score that the member will have. Changes `element`, which the merge loads again.
    """
    cdef double plain, corrected, reached
    cdef int _attempt
    cdef Element* element = &keys.element
    cdef Row* row = rows_insert(&element.rows, &element.row_count, &element.row_capacity, keys.own_origin)
    if row != NULL and anew:
        row = rows_insert_at(&element.rows, &element.row_count, &element.row_capacity, row - element.rows, row.origin)
    if row == NULL:
        return Status.ERR_MEMORY
    row.counter = UINT64_MAX
    row.total = <int64_t>score_bits(total[0])
    plain = element_score(element)
    if plain == shown[0]:
        return Status.OK
    # Start from the difference to the rest of the score. Adding the error to the total would turn one tie into another.
    row.total = <int64_t>score_bits(0.0)
    corrected = shown[0] - element_score(element)
    for _attempt in range(3):
        if not isfinite(corrected):
            break
        row.total = <int64_t>score_bits(corrected)
        reached = element_score(element)
        if reached == shown[0]:
            total[0] = corrected
            return Status.OK
        corrected = nextafter(corrected, INFINITY if reached < shown[0] else -INFINITY)
    shown[0] = plain
    return Status.OK


cdef int op_sorted_set_increment(Keyspace keys, Slice key, Slice member, double* score) noexcept nogil:
    cdef const Row* row
    cdef double amount = score[0]
    cdef double total = amount
    cdef double shown = amount
    cdef int anew = 0
    cdef bint live
    cdef int status = keys.begin_as(key, KIND_SORTED_SET)
    if status < 0:
        return status
    if member.size > <size_t>MAX_KEY:
        return fault_key(Status.ERR_TOO_LARGE, key)
    if not isfinite(amount):
        return fault_key(Status.ERR_NOT_A_NUMBER, key)
    status = keys.load_element(KIND_SORTED_SET, member)
    if status < 0:
        return status
    live = not keys.absent and element_live(&keys.element)
    if live:
        shown += element_score(&keys.element)
        if not isfinite(shown) and isfinite(element_score(&keys.element)):
            return fault_key(Status.ERR_OVERFLOW, key)
    row = rows_find(keys.element.rows, keys.element.row_count, keys.own_origin)
    # Beside an old total that no longer counts, floats would lose small amounts, too.
    anew = restart_of(keys, row, keys.element.rows + keys.element.row_count)
    if row != NULL and not anew:
        total += score_of_bits(<uint64_t>row.total)
    if not isfinite(total):
        return fault_key(Status.ERR_OVERFLOW, key)
    if live and _fit_total(keys, anew, &total, &shown) < 0:
        return Status.ERR_MEMORY
    status = delta_begin_total(keys, anew) or put_removals(keys, KIND_SORTED_SET)
    status = status or put_element_total(keys, KIND_SORTED_SET, member, <int64_t>score_bits(total), anew, 0)
    status = status or delta_end(keys)
    if status == Status.OK:
        score[0] = shown
    return status


cdef int op_sorted_set_score(Keyspace keys, Slice key, Slice member, double* score) noexcept nogil:
    cdef int status = keys.load_as(key, KIND_SORTED_SET, member)
    # Of a key that isn't there no element is loaded: `element` is still an earlier one.
    if status <= 0 or not element_live(&keys.element):
        return status if status < 0 else 0
    score[0] = element_score(&keys.element)
    return 1


# ---- ranks ----


cdef int _rank_of_member(Keyspace keys, double score, Slice member, uint64_t* rank) noexcept nogil:
    """In the loaded key. 1, or an error."""
    if make_order_key(keys, score, member) != 0:
        return Status.ERR_MEMORY
    return rank_of(keys, KIND_SORTED_SET, order_place(keys), rank) or 1


cdef int op_sorted_set_rank(Keyspace keys, Slice key, Slice member, uint64_t* rank) noexcept nogil:
    cdef double score = 0.0
    cdef int status = op_sorted_set_score(keys, key, member, &score)
    rank[0] = 0
    return status if status <= 0 else _rank_of_member(keys, score, member, rank)


cdef int _count_scores(Keyspace keys, double first, double last, uint64_t* count) noexcept nogil:
    """How many scores of the loaded key lie between two, both included (no NaN)."""
    cdef uint8_t score[8]
    cdef uint64_t below = 0
    cdef int status = Status.OK
    count[0] = 0
    if sortable(first) > sortable(last):
        return Status.OK
    if first != -INFINITY:
        store_u64_big(score, sortable(first))
        status = rank_of(keys, KIND_SORTED_SET, slice_of(score, 8), &below)
    count[0] = head_count(&keys.head, KIND_SORTED_SET)
    if status == Status.OK and last != INFINITY:
        store_u64_big(score, sortable(last) + 1)
        status = rank_of(keys, KIND_SORTED_SET, slice_of(score, 8), count)
    count[0] -= below
    return status


cdef int _member_at(Keyspace keys, uint64_t rank, bint from_end, Slice* member, double* score) noexcept nogil:
    """As `op_sorted_set_at`, of the loaded key."""
    cdef uint64_t count = head_count(&keys.head, KIND_SORTED_SET)
    if rank >= count:
        return 0
    cdef int status = rank_find(keys, KIND_SORTED_SET, count - 1 - rank if from_end else rank)
    return status if status != 1 else _split_place(buffer_slice(&keys.order.place_found), member, score)


cdef inline int _split_place(Slice place, Slice* member, double* score) noexcept nogil:
    if place.size < 8:
        return fault_corrupt(b"key state", 0, b"an entry of a sorted set's order is too short")
    score[0] = of_sortable(load_u64_big(place.data))
    member[0] = slice_of(place.data + 8, place.size - 8)
    return 1


cdef int op_sorted_set_at(
    Keyspace keys, Slice key, uint64_t rank, bint from_end, Slice* member, double* score
) noexcept nogil:
    cdef int status = keys.begin_as(key, KIND_SORTED_SET)
    return status if status <= 0 else _member_at(keys, rank, from_end, member, score)


# ---- walking along the order ----


cdef int members_open(
    Keyspace keys, Slice key, double first, double last, bint reverse, const Slice* after, Members** it
) noexcept nogil:
    cdef int status = keys.begin_as(key, KIND_SORTED_SET)
    it[0] = NULL
    if status <= 0:
        return status
    it[0] = <Members*>malloc_zeroed(sizeof(Members))
    if it[0] == NULL:
        return Status.ERR_MEMORY
    walk_prepare(&it[0].walk)
    status = _aim_members(keys, it[0], first, last, reverse, after, False)
    if status < 0:
        members_close(keys, it[0])
        it[0] = NULL
    return status or 1


cdef int _aim_members(
    Keyspace keys, Members* it, double first, double last, bint reverse, const Slice* after, bint included
) noexcept nogil:
    """Start a prepared walk again, in the loaded key; see `members_open`. `included`: `after` itself counts."""
    cdef uint8_t score[SCORE_SIZE]
    it.walk.reverse = reverse
    it.walk.beyond_edge = not included and (reverse or after != NULL)
    it.last = sortable(last)
    # Nothing sorts above the greatest number, so there is a next place in the order of bytes.
    store_u64_big(score, sortable(first) + (reverse and after == NULL))
    cdef int status = aim_at_order(&it.walk, keys.lsm, keys.loaded_key(), &keys.head)
    status = status or put_bytes(&it.walk.edge, score, SCORE_SIZE)
    return status if after == NULL else status or put_bytes(&it.walk.edge, after.data, after.size)


cdef int members_next(Keyspace keys, Members* it, Slice* member, double* score) noexcept nogil:
    cdef Slice place
    cdef int status = walk_next(&it.walk, keys.lsm, &place)
    if status <= 0 or (status := _split_place(place, member, score)) < 0:
        return status
    cdef uint64_t order = load_u64_big(place.data)
    return order >= it.last if it.walk.reverse else order <= it.last


cdef void members_close(Keyspace keys, Members* it) noexcept nogil:
    if it != NULL:
        walk_free(&it.walk, keys.lsm)
        free(it)


# ---- ranges ----


cdef MemberRange all_members(bint reverse) noexcept nogil:
    cdef MemberRange whole
    whole.score_min = -INFINITY
    whole.score_max = INFINITY
    whole.name_min.kind = whole.name_max.kind = BoundKind.BOUND_NONE
    whole.name_min.name = whole.name_max.name = slice_of(NULL, 0)
    whole.reverse = reverse
    whole.offset = 0
    whole.limit = UINT64_MAX
    whole.bytes_max = SIZE_MAX
    return whole


cdef inline bint _is_outside(const NameBound* bound, Slice member, bint upper) noexcept nogil:
    cdef int order
    if bound.kind == BoundKind.BOUND_NONE:
        return False
    order = slice_compare(member, bound.name)
    if order == 0:
        return bound.kind == BoundKind.BOUND_EXCLUDED
    return (order > 0) == (upper != 0)


cdef inline bint _is_unbounded(const MemberRange* wanted, bint upper) noexcept nogil:
    if upper:
        return wanted.score_max == INFINITY and wanted.name_max.kind == BoundKind.BOUND_NONE
    return wanted.score_min == -INFINITY and wanted.name_min.kind == BoundKind.BOUND_NONE


# The next four return 1 when `at` stands on a member of the range, 0 when there is none, or an error.
cdef inline int _advance(Keyspace keys, const MemberRange* wanted, Position* at) noexcept nogil:
    cdef int status = members_next(keys, &at.it, &at.member, &at.score)
    if status == 1 and _is_outside(
        &wanted.name_min if wanted.reverse else &wanted.name_max, at.member, not wanted.reverse
    ):
        return 0
    return status


cdef int _seek(Keyspace keys, const MemberRange* wanted, double score, const Slice* name, Position* at) noexcept nogil:
    cdef double last = wanted.score_min if wanted.reverse else wanted.score_max
    return _aim_members(keys, &at.it, score, last, wanted.reverse, name, name != NULL) or _advance(keys, wanted, at)


cdef int _seek_start(Keyspace keys, const MemberRange* wanted, Position* at) noexcept nogil:
    cdef const NameBound* start = &wanted.name_max if wanted.reverse else &wanted.name_min
    cdef Slice name = slice_of(start.name.data, min(start.name.size, <size_t>MAX_KEY))
    cdef int status = _seek(keys, wanted, wanted.score_max if wanted.reverse else wanted.score_min, NULL, at)
    if status == 1 and _is_outside(start, at.member, wanted.reverse):
        status = _seek(keys, wanted, at.score, &name, at)
        while status == 1 and _is_outside(start, at.member, wanted.reverse):
            status = _advance(keys, wanted, at)
    return status


cdef int _seek_offset(Keyspace keys, const MemberRange* wanted, Position* at) noexcept nogil:
    cdef uint64_t skip = wanted.offset
    cdef uint64_t rank = 0
    cdef Slice member
    cdef double score = 0.0
    cdef int status = 1
    if skip <= NEAR or not _is_unbounded(wanted, wanted.reverse):
        status = _seek_start(keys, wanted, at)
        # Small offsets are walked: an index of ranks would slow down every later write of the key.
        while status == 1 and 0 < skip <= NEAR:
            skip -= 1
            status = _advance(keys, wanted, at)
        if status != 1 or skip == 0:
            return status
        status = _rank_of_member(keys, at.score, at.member, &rank)
        if wanted.reverse:
            rank = head_count(&keys.head, KIND_SORTED_SET) - 1 - rank
    if status == 1 and skip > UINT64_MAX - rank:
        return 0
    if status == 1:
        status = _member_at(keys, rank + skip, wanted.reverse, &member, &score)
    return status if status != 1 else _seek(keys, wanted, score, &member, at)


cdef int _index_records(Buffer* memory, Selection* found) noexcept nogil:
    """Append the arrays of a selection to its records."""
    cdef size_t arrays_at = (memory.size + 7) & ~<size_t>7
    cdef size_t at = 0
    cdef size_t i
    cdef Record record
    if buffer_reserve(memory, 8 + found.count * (sizeof(Slice) + sizeof(double))) < 0:
        return Status.ERR_MEMORY
    found.members = <Slice*>(memory.data + arrays_at)
    found.scores = <double*>(found.members + found.count)
    for i in range(found.count):
        memcpy(&record, memory.data + at, sizeof(Record))
        found.scores[i] = record.score
        found.members[i] = slice_of(memory.data + at + sizeof(Record), record.size)
        at += sizeof(Record) + record.size
    memory.size = arrays_at + found.count * (sizeof(Slice) + sizeof(double))
    return Status.OK


cdef int _measure_selection(Keyspace keys, Slice key, const MemberRange* wanted) noexcept nogil:
    """OK, ERR_TOO_LARGE if the members of a range exceed its `bytes_max`, or another error."""
    cdef Position at
    cdef uint64_t left = wanted.limit
    cdef size_t total = 0
    walk_prepare(&at.it.walk)
    cdef int status = _seek_offset(keys, wanted, &at)
    while status > 0 and left:
        total += at.member.size + SELECTED_BYTES_MIN
        left -= 1
        status = _advance(keys, wanted, &at) if total <= wanted.bytes_max else fault_key(Status.ERR_TOO_LARGE, key)
    walk_free(&at.it.walk, keys.lsm)
    return min(status, 0)


cdef int op_sorted_set_select(
    Keyspace keys, Slice key, const MemberRange* wanted, Buffer* memory, Selection* found
) noexcept nogil:
    cdef Position at
    cdef Record record
    cdef bint measured = False
    cdef uint64_t most
    cdef int status = keys.begin_as(key, KIND_SORTED_SET)
    walk_prepare(&at.it.walk)
    found.count = memory.size = 0
    if status > 0 and wanted.limit:
        status = _seek_offset(keys, wanted, &at)
    most = min(wanted.limit, head_count(&keys.head, KIND_SORTED_SET))
    while status > 0 and found.count < wanted.limit:
        if memory.size > UNMEASURED_SELECTION_BYTES and not measured:
            measured = (memory.size // found.count + 1) * most > wanted.bytes_max
            if measured and (status := _measure_selection(keys, key, wanted)) < 0:
                break
        record.score = at.score
        record.size = at.member.size
        if put_bytes(memory, &record, sizeof(Record)) | put_bytes(memory, at.member.data, at.member.size):
            status = Status.ERR_MEMORY
            break
        found.count += 1
        if found.count < wanted.limit:
            status = _advance(keys, wanted, &at)
    walk_free(&at.it.walk, keys.lsm)
    if status >= 0:
        status = _index_records(memory, found)
    return status if status < 0 else not keys.absent


cdef int op_sorted_set_count_range(Keyspace keys, Slice key, const MemberRange* wanted, uint64_t* count) noexcept nogil:
    cdef MemberRange backwards = wanted[0]
    cdef Position at
    cdef uint64_t reached = 0, last = 0
    cdef int status = keys.begin_as(key, KIND_SORTED_SET)
    count[0] = 0
    if status <= 0 or wanted.limit == 0:
        return min(status, 1)
    cdef bint is_indexed = head_find(&keys.head, KIND_SORTED_SET).levels != 0
    cdef bint by_score = wanted.name_min.kind == wanted.name_max.kind == BoundKind.BOUND_NONE
    cdef int open_ends = _is_unbounded(wanted, False) + _is_unbounded(wanted, True)
    if by_score and open_ends + is_indexed >= 2:
        return _count_scores(keys, wanted.score_min, wanted.score_max, count) or 1
    walk_prepare(&at.it.walk)
    status = _seek_start(keys, wanted, &at)
    while status == 1 and count[0] < (COUNTED_BY_WALK if is_indexed else <uint64_t>NEAR):
        count[0] += 1
        status = _advance(keys, wanted, &at)
    # A long range is the difference of two ranks.
    if status == 1 and by_score:
        status = _count_scores(keys, wanted.score_min, wanted.score_max, count)
    elif status == 1:
        status = _rank_of_member(keys, at.score, at.member, &reached)
        backwards.reverse = True
        if _is_unbounded(wanted, True):
            last = head_count(&keys.head, KIND_SORTED_SET) - 1
        elif status == 1 and (status := _seek_start(keys, &backwards, &at)) == 1:
            status = _rank_of_member(keys, at.score, at.member, &last)
        if status == 1 and last >= reached:
            count[0] += last - reached + 1
    walk_free(&at.it.walk, keys.lsm)
    return status if status < 0 else 1
