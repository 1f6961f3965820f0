"""The state of a key: codecs and the questions that a state answers by itself.

Nothing here combines two states; that is `join`'s alone.
"""

from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, realloc
from libc.string cimport memmove, memset

from everwrite.crdt.clock cimport Dot, Vector, dot_compare, get_dot, put_dot
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.release_0_6.missed_ttls cimport read_missed_ttl
from everwrite.crdt.ttl.field_ends cimport hide_ended_increments
from everwrite.crdt.ttl.entries cimport lifetime_decode, lifetime_encode
from everwrite.crdt.ttl.lifetimes cimport resolve_lifetime
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_reserve, get_bytes, get_slice, get_u8, get_u64, get_varint, put_bytes, put_slice,
    put_u8, put_u64, put_varint, reader_left, reader_of, slice_of, store_u32_big, store_u64,
)
from everwrite.util.decimals cimport parse_integer, write_decimal
from everwrite.util.fixed_point cimport (
    FIXED_ONE, fixed_in_range, fixed_saturate, fixed_t, get_fraction, parse_fixed, write_fixed,
)
from everwrite.util.status cimport Status

cdef enum HeadFlag:
    HAS_REGISTER = 1
    IS_TOMBSTONE = 2
    IS_RANKED = 2          # without HAS_REGISTER: a register with a rank
    HAS_EXPIRY = 4
    HAS_ROWS = 8           # else the context is exactly the register's dot
    HAS_COLLECTIONS = 16
    HAS_LOST = 32
    HAS_REPLACEMENT = 64
    HAS_DELETED = 128
    HAS_RANKS = 128        # of a collection's kind
    IS_PACKED = 64         # likewise
    # The head has no flag left, so these stand in place of the number of collections, which then follows the record.
    OLD_RECORD_FOLLOWS = 0
    RECORD_FOLLOWS = 255

cdef enum RankFlag:
    # In the top bits of a stored rank.
    RANK_FOLD = 1
    RANK_YIELDS = 2
    RANK_TOMBSTONE = 3      # of a yielding write
    RANK_BITS = 62

cdef enum RowFlag:
    HAS_COUNTER = 1
    HAS_FLOOR = 2
    HAS_SEEN = 4           # in heads only
    HAS_FRACTION = 8
    HAS_FLOOR_FRACTION = 16
    HAS_BASIS = 32         # in heads only
    KNOWN_ROW_FLAGS = 63


# ---- rows ----

cdef Row* rows_insert(Row** rows, size_t* size, size_t* capacity, uint64_t origin) noexcept nogil:
    cdef size_t at = 0
    while at < size[0] and rows[0][at].origin < origin:
        at += 1
    if at < size[0] and rows[0][at].origin == origin:
        return &rows[0][at]
    return rows_insert_at(rows, size, capacity, at, origin)


cdef Row* rows_insert_at(Row** rows, size_t* size, size_t* capacity, size_t at, uint64_t origin) noexcept nogil:
    cdef size_t grown
    cdef Row* moved
    if size[0] == capacity[0]:
        grown = capacity[0] * 2 if capacity[0] else 4
        moved = <Row*>realloc(rows[0], grown * sizeof(Row))
        if moved == NULL:
            return NULL
        rows[0] = moved
        capacity[0] = grown
    if at < size[0]:
        memmove(&rows[0][at + 1], &rows[0][at], (size[0] - at) * sizeof(Row))
    memset(&rows[0][at], 0, sizeof(Row))
    rows[0][at].origin = origin
    size[0] += 1
    return &rows[0][at]


cdef bint rows_sum(const Row* rows, size_t size, wide_t* sum, Dot* newest) noexcept nogil:
    """The exact sum of the live contributions, and the newest live increment's dot."""
    cdef size_t i
    cdef bint any_live = False
    cdef Dot dot
    cdef wide_t total = 0
    newest.origin = 0
    newest.timestamp = 0
    for i in range(size):
        if not row_live(&rows[i]):
            continue
        any_live = True
        # Totals wrap: only their difference means something.
        total = total + <int64_t>(<uint64_t>rows[i].total - <uint64_t>rows[i].floor_total)
        dot.origin = rows[i].origin
        dot.timestamp = rows[i].counter
        if dot_compare(dot, newest[0]) > 0:
            newest[0] = dot
    sum[0] = total
    return any_live


cdef int64_t saturate(wide_t value) noexcept nogil:
    """Concurrent increments may leave 64 bits together: the nearest end shows then, everywhere the same."""
    if value > INT64_MAX:
        return INT64_MAX
    if value < INT64_MIN:
        return INT64_MIN
    return <int64_t>value


cdef fixed_t row_amount(const Row* row) noexcept nogil:
    return FIXED_ONE * <int64_t>(<uint64_t>row.total - <uint64_t>row.floor_total) + row_fraction(row)


cdef fixed_t decimal_sum(Slice base, const Row* rows, size_t size) noexcept nogil:
    cdef fixed_t total = 0
    cdef size_t i
    parse_fixed(base, &total)
    for i in range(size):
        # Far beyond the range the sum saturates anyway; stopping there keeps it within 128 bits.
        if row_live(&rows[i]) and fixed_in_range(total >> 6):
            total = total + row_amount(&rows[i])
    return total


cdef bint _has_decimal(const Row* rows, size_t size) noexcept nogil:
    cdef size_t i
    for i in range(size):
        if rows[i].fraction and row_live(&rows[i]):
            return True
    return False


cdef inline uint8_t* _store_word(uint8_t* at, uint64_t word) noexcept nogil:
    store_u64(at, word)
    return at + 8


cdef int _encode_rows(const Row* rows, size_t size, bint with_context, Buffer* into) noexcept nogil:
    cdef const Row* row
    cdef uint8_t* at
    cdef uint8_t* flags
    cdef size_t i
    if put_varint(into, size) or buffer_reserve(into, size * sizeof(Row)):
        return Status.ERR_MEMORY
    for i in range(size):
        row, at = &rows[i], into.data + into.size
        store_u64(at, row.origin)
        store_u64(at + 9, row.context)
        flags, at = at + 8, at + 17 if with_context else at + 9
        flags[0] = 0
        if row.counter:
            flags[0], at = RowFlag.HAS_COUNTER, _store_word(_store_word(at, row.counter), row.total)
        if row.floor:
            flags[0], at = flags[0] | RowFlag.HAS_FLOOR, _store_word(_store_word(at, row.floor), row.floor_total)
        if row.seen and with_context:
            flags[0], at = flags[0] | RowFlag.HAS_SEEN, _store_word(at, row.seen)
        if row.counter and row.fraction:
            flags[0], at = flags[0] | RowFlag.HAS_FRACTION, _store_word(at, row.fraction & ~DECIMAL_ROW)
        if row.floor and row.floor_fraction:
            flags[0], at = flags[0] | RowFlag.HAS_FLOOR_FRACTION, _store_word(at, row.floor_fraction)
        if row.basis and with_context:
            flags[0], at = flags[0] | RowFlag.HAS_BASIS, _store_word(at, row.basis)
        into.size = at - into.data
    return Status.OK


cdef int _decode_rows(
    Row** rows, size_t* size, size_t* capacity, bint with_context, Reader* r
) noexcept nogil:
    cdef uint64_t count = get_varint(r)
    cdef uint64_t i
    cdef uint64_t origin
    cdef uint8_t flags
    cdef Row* row
    for i in range(count):
        origin = get_u64(r)
        flags = get_u8(r)
        if r.failed or flags & ~RowFlag.KNOWN_ROW_FLAGS or (i and origin < rows[0][i - 1].origin):
            return Status.ERR_DECODE
        if flags & (RowFlag.HAS_SEEN | RowFlag.HAS_BASIS) and not with_context:
            return Status.ERR_DECODE
        row = rows_insert_at(rows, size, capacity, i, origin)
        if row == NULL:
            return Status.ERR_MEMORY
        if with_context:
            row.context = get_u64(r)
        if flags & RowFlag.HAS_COUNTER:
            row.counter = get_u64(r)
            row.total = <int64_t>get_u64(r)
        if flags & RowFlag.HAS_FLOOR:
            row.floor = get_u64(r)
            row.floor_total = <int64_t>get_u64(r)
        if flags & RowFlag.HAS_SEEN:
            row.seen = get_u64(r)
        if flags & RowFlag.HAS_FRACTION:
            row.fraction = get_fraction(r) | DECIMAL_ROW
        if flags & RowFlag.HAS_FLOOR_FRACTION:
            row.floor_fraction = get_fraction(r)
        if flags & RowFlag.HAS_BASIS:
            row.basis = get_u64(r)
    return Status.ERR_DECODE if r.failed else Status.OK


# ---- heads ----

cdef void head_init(Head* head) noexcept nogil:
    memset(head, 0, sizeof(Head))


cdef void head_free(Head* head) noexcept nogil:
    free(head.rows)
    free(head.collections)
    free(head.ttls)
    free(head.record.entries)
    memset(head, 0, sizeof(Head))


cdef void head_clear(Head* head) noexcept nogil:
    cdef Row* rows = head.rows
    cdef size_t capacity = head.capacity
    cdef Collection* collections = head.collections
    cdef TtlWrite* ttls = head.ttls
    cdef LifetimeRecord record = head.record
    memset(head, 0, sizeof(Head))
    head.record.entries, head.record.capacity = record.entries, record.capacity
    head.collections = collections
    head.ttls = ttls
    head.rows = rows
    head.capacity = capacity


cdef dict head_context_dict(const Head* head):
    cdef size_t i
    return {head.rows[i].origin: head.rows[i].context for i in range(head.size) if head.rows[i].context}


cdef Row* head_row(Head* head, uint64_t origin) noexcept nogil:
    return rows_insert(&head.rows, &head.size, &head.capacity, origin)


cdef ContextWalk context_walk(const Head* head, const Vector* background) noexcept nogil:
    cdef ContextWalk walk
    walk.head = head
    walk.background = background
    walk.row = walk.behind = 0
    return walk


cdef bint context_next(ContextWalk* walk, Dot* dot) noexcept nogil:
    cdef const Row* row
    cdef const Dot* behind
    while walk.row < walk.head.size or walk.behind < walk.background.size:
        row = &walk.head.rows[walk.row] if walk.row < walk.head.size else NULL
        behind = &walk.background.dots[walk.behind] if walk.behind < walk.background.size else NULL
        dot.timestamp = 0
        dot.origin = row.origin if behind == NULL or (row != NULL and row.origin < behind.origin) else behind.origin
        if row != NULL and row.origin == dot.origin:
            dot.timestamp = row.context
            walk.row += 1
        if behind != NULL and behind.origin == dot.origin:
            dot.timestamp = max(dot.timestamp, behind.timestamp)
            walk.behind += 1
        if dot.timestamp:
            return True
    return False


cdef int _reserve_collections(Head* head) noexcept nogil:
    if head.collections == NULL:
        head.collections = <Collection*>calloc(ELEMENT_KIND_COUNT, sizeof(Collection))
    return Status.OK if head.collections != NULL else Status.ERR_MEMORY


cdef Collection* head_collection(Head* head, int kind) noexcept nogil:
    cdef int at = 0
    cdef int i
    if _reserve_collections(head) < 0:
        return NULL
    while at < head.collection_count and head.collections[at].kind < kind:
        at += 1
    if at == head.collection_count or head.collections[at].kind != kind:
        for i in range(head.collection_count, at, -1):
            head.collections[i] = head.collections[i - 1]
        memset(&head.collections[at], 0, sizeof(Collection))
        head.collections[at].kind = kind
        head.collection_count += 1
    return &head.collections[at]


cdef Tally _get_tally(Reader* r) noexcept nogil:
    cdef Tally tally
    tally.items = get_varint(r)
    tally.size = get_varint(r)
    tally.marks = get_varint(r)
    return tally


cdef int _decode_collections(Head* head, Reader* r) noexcept nogil:
    cdef int count = get_u8(r)
    cdef int previous = 0
    cdef int flags
    cdef int i, status
    if count == OLD_RECORD_FOLLOWS or count == RECORD_FOLLOWS:
        status = lifetime_decode(head, r) if count else read_missed_ttl(head, get_slice(r))
        count = get_u8(r)
        if status < 0 or count == 0:
            return status
    if count > ELEMENT_KIND_COUNT:
        return Status.ERR_DECODE
    if _reserve_collections(head) < 0:
        return Status.ERR_MEMORY
    for i in range(count):
        flags = get_u8(r)
        head.collections[i].kind = flags & ~(HeadFlag.HAS_RANKS | HeadFlag.IS_PACKED)
        head.collections[i].newest = get_dot(r)
        head.collections[i].count = get_varint(r)
        head.collections[i].levels = get_u8(r) if flags & HeadFlag.HAS_RANKS else 0
        if head.collections[i].kind == Kind.KIND_FIELD_TTL:
            head.field_deadline = <int64_t>get_u64(r)
        head.collections[i].tally = _get_tally(r) if TRAITS[head.collections[i].kind].tallied else Tally(0, 0, 0)
        if head.collections[i].kind <= previous or not is_element_kind(head.collections[i].kind):
            return Status.ERR_DECODE
        if flags & HeadFlag.HAS_RANKS and not (
            0 < head.collections[i].levels <= Limit.RANK_LEVELS_MAX
            or (head.collections[i].levels == Limit.LEVELS_CLEARED and head.collections[i].count == 0)
        ):
            return Status.ERR_DECODE
        previous = head.collections[i].kind
        if flags & HeadFlag.IS_PACKED:
            if head.pack.kind or flags & HeadFlag.HAS_RANKS or not TRAITS[previous].packed_max:
                return Status.ERR_DECODE
            head.pack.kind, head.pack.bytes = previous, get_slice(r)
            r.failed |= 0 < head.pack.bytes.size <= Limit.PACK_HEADER
    head.collection_count = count
    head.sum.low = get_u64(r)
    head.sum.high = get_u64(r)
    return Status.ERR_DECODE if r.failed else Status.OK


cdef int _encode_collections(const Head* head, Buffer* into) noexcept nogil:
    cdef int failed = (put_u8(into, RECORD_FOLLOWS) or lifetime_encode(head, into)) if head.has_record else 0
    cdef const Collection* held
    cdef int i, packed
    failed |= put_u8(into, <uint8_t>head.collection_count)
    if head.collection_count == 0:
        return failed
    for i in range(head.collection_count):
        held = &head.collections[i]
        packed = HeadFlag.IS_PACKED if held.kind == head.pack.kind else 0
        failed |= put_u8(into, <uint8_t>(held.kind | packed | (HeadFlag.HAS_RANKS if held.levels else 0)))
        failed |= put_dot(into, held.newest) | put_varint(into, held.count)
        if held.levels:
            failed |= put_u8(into, <uint8_t>held.levels)
        if held.kind == Kind.KIND_FIELD_TTL:
            failed |= put_u64(into, <uint64_t>head.field_deadline)
        if TRAITS[held.kind].tallied:
            failed |= put_varint(into, held.tally.items) or put_varint(into, held.tally.size)
            failed |= put_varint(into, held.tally.marks)
        if packed:
            failed |= put_slice(into, head.pack.bytes)
    return failed | put_u64(into, head.sum.low) | put_u64(into, head.sum.high)


cdef int head_reserve_ttls(Head* head) noexcept nogil:
    if head.ttls == NULL:
        head.ttls = <TtlWrite*>calloc(TTL_WRITES_MAX, sizeof(TtlWrite))
    return Status.OK if head.ttls != NULL else Status.ERR_MEMORY


cdef int _decode_ttls(Head* head, Reader* r) noexcept nogil:
    cdef int i, count = get_u8(r)
    cdef TtlWrite* write
    if not 0 < count <= TTL_WRITES_MAX:
        return Status.ERR_DECODE
    if head_reserve_ttls(head) < 0:
        return Status.ERR_MEMORY
    for i in range(count):
        write = &head.ttls[i]
        write.dot = get_dot(r) if i + 1 < count else head.expiry_dot
        write.deadline = <int64_t>get_varint(r)
        write.condition = get_u8(r)
        r.failed |= write.deadline < 0 or write.condition > TTL_EVICTED | IF_SET
        r.failed |= i != 0 and dot_compare(head.ttls[i - 1].dot, write.dot) >= 0
    head.deadline, head.ttl_count = head.deadline & INT64_MAX, count
    return Status.OK


cdef int _encode_ttls(const Head* head, Buffer* into) noexcept nogil:
    cdef int i, failed = put_u64(into, <uint64_t>(head.deadline | INT64_MIN)) or put_u8(into, <uint8_t>head.ttl_count)
    for i in range(head.ttl_count):
        if i + 1 < head.ttl_count:
            failed |= put_dot(into, head.ttls[i].dot)
        failed |= put_varint(into, <uint64_t>head.ttls[i].deadline) or put_u8(into, <uint8_t>head.ttls[i].condition)
    return failed


cdef int head_decode(Head* head, Slice stored) noexcept nogil:
    cdef Reader r = reader_of(stored)
    cdef uint8_t flags = get_u8(&r)
    cdef Row* row
    cdef int status
    head_clear(head)
    if r.failed:
        return Status.ERR_DECODE
    if flags & HeadFlag.HAS_REGISTER:
        head.has_register = True
        head.tombstone = (flags & HeadFlag.IS_TOMBSTONE) != 0
        head.dot = get_dot(&r)
        head.overwritten = head.dot.timestamp
    elif flags & HeadFlag.IS_RANKED:
        head.has_register = True
        head.dot = get_dot(&r)
        head.rank = get_u64(&r)
        if head.rank >> RANK_BITS:
            head.yields, head.tombstone = head.rank >> RANK_BITS != RANK_FOLD, head.rank >> RANK_BITS == RANK_TOMBSTONE
            head.rank &= (<uint64_t>1 << RANK_BITS) - 1
            head.overwritten = get_varint(&r)
        r.failed |= not 0 < head.rank <= head.dot.timestamp
    if flags & HeadFlag.HAS_EXPIRY:
        head.has_expiry = True
        head.expiry_dot = get_dot(&r)
        head.deadline = <int64_t>get_u64(&r)
        if head.deadline < 0 and (status := _decode_ttls(head, &r)) < 0:
            return status
    if flags & HeadFlag.HAS_LOST:
        head.has_lost = True
        head.lost = get_dot(&r)
    if flags & HeadFlag.HAS_REPLACEMENT:
        head.replacement.dot = get_dot(&r)
        head.replacement.after = get_u64(&r)
    if flags & HeadFlag.HAS_DELETED:
        head.deleted = get_dot(&r)
    if flags & HeadFlag.HAS_COLLECTIONS:
        status = _decode_collections(head, &r)
        if status < 0:
            return status
    if flags & HeadFlag.HAS_ROWS:
        status = _decode_rows(&head.rows, &head.size, &head.capacity, True, &r)
        if status < 0:
            return status
    elif head.has_register:
        row = head_row(head, head.dot.origin)
        if row == NULL:
            return Status.ERR_MEMORY
        row.context = head.dot.timestamp
    if r.failed:
        return Status.ERR_DECODE
    head.value = get_bytes(&r, reader_left(&r))
    if head.record.count:
        resolve_lifetime(head)
    return Status.OK


cdef int head_encode(const Head* head, Buffer* into) noexcept nogil:
    cdef uint8_t flags = 0
    cdef bint tombstone = head.tombstone and not head.hides_register
    cdef Slice value = head.hidden_value if head.hides_register else head.value
    cdef uint64_t rank_flags = RANK_FOLD if head.rank and head.overwritten else 0
    cdef int failed
    if head.yields:
        rank_flags = RANK_TOMBSTONE if tombstone else RANK_YIELDS
    if head.has_register:
        flags |= HeadFlag.IS_RANKED if head.rank else HeadFlag.HAS_REGISTER
        if tombstone:
            flags |= HeadFlag.IS_TOMBSTONE
    if head.has_expiry:
        flags |= HeadFlag.HAS_EXPIRY
    if head.has_lost:
        flags |= HeadFlag.HAS_LOST
    if head.replacement.dot.timestamp:
        flags |= HeadFlag.HAS_REPLACEMENT
    if head.deleted.timestamp:
        flags |= HeadFlag.HAS_DELETED
    if head.collection_count or head.has_record:
        flags |= HeadFlag.HAS_COLLECTIONS
    if not (
        head.has_register
        and head.size == 1
        and head.rows[0].origin == head.dot.origin
        and head.rows[0].context == head.dot.timestamp
        and head.rows[0].counter == 0
        and head.rows[0].floor == 0
        and head.rows[0].seen == 0
        and head.rows[0].basis == 0
    ):
        flags |= HeadFlag.HAS_ROWS
    failed = put_u8(into, flags)
    if head.has_register:
        failed |= put_dot(into, head.dot)
        if head.rank:
            failed |= put_u64(into, head.rank | rank_flags << RANK_BITS)
        if rank_flags:
            failed |= put_varint(into, head.overwritten)
    if head.has_expiry:
        failed |= put_dot(into, head.dot if head.has_missed_ttl else head.expiry_dot)
        failed |= _encode_ttls(head, into) if head.ttl_count else put_u64(into, <uint64_t>head.deadline)
    if head.has_lost:
        failed |= put_dot(into, head.lost)
    if flags & HeadFlag.HAS_REPLACEMENT:
        failed |= put_dot(into, head.replacement.dot) | put_u64(into, head.replacement.after)
    if flags & HeadFlag.HAS_DELETED:
        failed |= put_dot(into, head.deleted)
    if flags & HeadFlag.HAS_COLLECTIONS:
        failed |= _encode_collections(head, into)
    if flags & HeadFlag.HAS_ROWS:
        failed |= _encode_rows(head.rows, head.size, True, into)
    if head.has_register and not tombstone:
        failed |= put_bytes(into, value.data, value.size)
    return Status.ERR_MEMORY if failed else Status.OK


cdef inline bint _names_type(int kind) noexcept nogil:
    return kind != Kind.KIND_FIELD_TTL and kind != Kind.KIND_HIDDEN


cdef int head_kind(const Head* head) noexcept nogil:
    """The kind that shows: of the alive ones, the one with the newest dot."""
    cdef int kind = Kind.KIND_NONE
    cdef Dot best = Dot(0, 0)
    cdef wide_t sum
    cdef int i
    if head.collection_count == 0:
        return Kind.KIND_STRING if head_string_live(head) else Kind.KIND_NONE
    if head.collection_count == 1 and not head_string_live(head):
        kind = head.collections[0].kind
        return kind if head.collections[0].count and _names_type(kind) else Kind.KIND_NONE
    if rows_sum(head.rows, head.size, &sum, &best):
        kind = Kind.KIND_STRING
    if head.has_register and not head.tombstone:
        kind = Kind.KIND_STRING
        if dot_compare(head.dot, best) > 0:
            best = head.dot
    for i in range(head.collection_count):
        if not _names_type(head.collections[i].kind):
            continue
        if head.collections[i].count and dot_compare(head.collections[i].newest, best) > 0:
            best = head.collections[i].newest
            kind = head.collections[i].kind
    return Kind.KIND_STRING if kind == Kind.KIND_BITS else kind


# ---- elements ----

cdef void element_init(Element* element) noexcept nogil:
    memset(element, 0, sizeof(Element))


cdef void element_free(Element* element) noexcept nogil:
    free(element.dots)
    free(element.rows)
    memset(element, 0, sizeof(Element))


cdef int element_add_dot(Element* element, Dot dot, Slice value, bint yields=False) noexcept nogil:
    cdef size_t at = 0
    cdef size_t capacity
    cdef ElementDot* grown
    while at < element.size and (
        element.dots[at].yields if element.dots[at].yields != yields else dot_compare(element.dots[at].dot, dot) < 0
    ):
        at += 1
    if at < element.size and dot_compare(element.dots[at].dot, dot) == 0:
        return Status.OK
    if element.size == element.capacity:
        capacity = element.capacity * 2 if element.capacity else 4
        grown = <ElementDot*>realloc(element.dots, capacity * sizeof(ElementDot))
        if grown == NULL:
            return Status.ERR_MEMORY
        element.dots = grown
        element.capacity = capacity
    if at < element.size:
        memmove(&element.dots[at + 1], &element.dots[at], (element.size - at) * sizeof(ElementDot))
    element.dots[at] = ElementDot(dot, value, yields)
    element.size += 1
    return Status.OK


cdef inline ElementDot _get_write(Reader* r) noexcept nogil:
    cdef Dot dot = get_dot(r)
    return stored_write(dot.origin, dot.timestamp, get_slice(r))


cdef int element_decode(Element* element, Slice stored) noexcept nogil:
    cdef Reader r = reader_of(stored)
    cdef uint64_t count = get_varint(&r)
    cdef uint64_t _i
    cdef ElementDot write
    cdef int status
    element_clear(element)
    if count == 1 and element.capacity:
        # Most elements are one write and no rows, and scans decode little else.
        element.dots[0] = _get_write(&r)
        if r.failed:
            return Status.ERR_DECODE
        element.size, count = 1, 0
        if reader_left(&r) == 1 and r.at[0] == 0:
            return Status.OK
    for _i in range(count):
        write = _get_write(&r)
        if r.failed:
            return Status.ERR_DECODE
        if element_add_dot(element, write.dot, write.value, write.yields) < 0:
            return Status.ERR_MEMORY
    status = _decode_rows(&element.rows, &element.row_count, &element.row_capacity, False, &r)
    if status == Status.OK and reader_left(&r):
        return Status.ERR_DECODE
    hide_ended_increments(element)
    return status


cdef int element_encode(const Element* element, Buffer* into) noexcept nogil:
    cdef size_t i
    cdef int failed = put_varint(into, element.size)
    for i in range(element.size):
        failed |= put_dot(into, Dot(element.dots[i].dot.origin, stored_timestamp(&element.dots[i])))
        failed |= put_slice(into, element.dots[i].value)
    failed |= _encode_rows(element.rows, element.row_count, False, into)
    return Status.ERR_MEMORY if failed else Status.OK


cdef bint encoded_element_live(Slice stored) noexcept nogil:
    cdef Element element
    if stored.size == 0 or stored.data[0]:
        return True     # it begins with its number of dots
    element_init(&element)
    cdef bint live = element_decode(&element, stored) < 0 or element_live(&element)
    element_free(&element)
    return live


# ---- what is shown ----

cdef int show(
    bint has_base, Dot base_dot, Slice base, const Row* rows, size_t size, char* scratch, Slice* shown
) noexcept nogil:
    cdef wide_t sum
    cdef int64_t number = 0
    cdef fixed_t fixed = 0
    cdef bint decimal
    cdef Dot newest
    if not rows_sum(rows, size, &sum, &newest):
        if has_base:
            shown[0] = base
            return 1
        return 0
    decimal = _has_decimal(rows, size)
    if has_base and not (parse_fixed(base, &fixed) if decimal else parse_integer(base, &number)):
        # Text met increments that it hadn't seen: the newer of the two shows.
        if dot_compare(base_dot, newest) > 0:
            shown[0] = base
            return 1
        number = 0
    if decimal:
        fixed = fixed_saturate(decimal_sum(base if has_base else slice_of(NULL, 0), rows, size))
        shown[0] = slice_of(scratch, write_fixed(<uint8_t*>scratch, fixed))
    else:
        shown[0] = slice_of(scratch, write_decimal(<uint8_t*>scratch, saturate(sum + number)))
    return 1


# ---- keys of entries ----

cdef int put_expiry_key(Buffer* into, int64_t deadline, Slice key) noexcept nogil:
    cdef uint8_t start[9]
    start[0], into.size = <uint8_t>Space.SPACE_EXPIRY, 0
    store_u32_big(&start[1], <uint32_t>(deadline >> 32))
    store_u32_big(&start[5], <uint32_t>deadline)
    return put_bytes(into, start, 9) | put_bytes(into, key.data, key.size)


cdef int show_counted(const Element* element, char* scratch, Slice* value) noexcept nogil:
    cdef const ElementDot* newest
    if element.size == 0:
        return show(False, Dot(0, 0), slice_of(NULL, 0), element.rows, element.row_count, scratch, value)
    newest = &element.dots[element.size - 1]
    return show(True, newest.dot, newest.value, element.rows, element.row_count, scratch, value)
