"""Native handlers of the sorted-set commands."""

from libc.math cimport INFINITY, isfinite, isnan, nextafter
from libc.stdint cimport UINT64_MAX, int64_t, uint64_t
from libc.stdlib cimport qsort, strtod
from libc.string cimport memcpy

from everwrite.crdt.state cimport KIND_SORTED_SET, MAX_KEY, head_count
from everwrite.keys.atomic cimport atomic_begin, atomic_finish
from everwrite.keys.collections cimport op_cardinality, op_remove_elements
from everwrite.keys.generic cimport op_clear
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.noop_writes cimport NoopProbe, noop_probe, noop_record
from everwrite.server.commands.handlers.replacing cimport end_replacement
from everwrite.server.commands.handlers.reply_sizes cimport refuse_result, result_room
from everwrite.server.commands.resp.dispatch cimport Call, client_key, note_lookup
from everwrite.server.commands.resp.replies cimport (
    is_word, reply_count, reply_status, reply_syntax_error, reply_wrong_arity,
)
from everwrite.server.commands.resp.resp cimport Reply, reply_array, reply_bulk, reply_error, reply_integer, reply_null
from everwrite.server.commands.resp.values cimport (
    integer_argument, parse_double, reply_double, reply_not_float, reply_null_array,
)
from everwrite.server.commands.types.sets.collection_commands cimport count_elements, random_elements, scan_elements
from everwrite.types.sorted_sets.sorted_sets cimport (
    BOUND_EXCLUDED, BOUND_INCLUDED, SCORE_GREATER, SCORE_LESS, SCORE_NEW, SCORE_OLD, MemberRange, NameBound, Selection,
    all_members, op_sorted_set_add, op_sorted_set_count_range, op_sorted_set_increment, op_sorted_set_rank,
    op_sorted_set_score, op_sorted_set_select,
)
from everwrite.util.coding cimport Slice, buffer_reserve, put_bytes, put_u8, slice_equal, slice_of
from everwrite.util.decimals cimport parse_integer
from everwrite.util.slice_order cimport compare_slices
from everwrite.util.status cimport Status


cdef enum By:
    BY_OPTION = 0           # ZRANGE and ZRANGESTORE: options choose the kind of range and its direction
    BY_RANK = 1
    BY_SCORE = 2
    BY_NAME = 3


cdef enum Shape:
    SHAPE_NAMES = 0         # members only
    SHAPE_FLAT = 1          # member, score, member, score...
    SHAPE_PAIRS = 2         # [member, score]...


cdef struct Query:
    int by
    bint with_scores
    MemberRange members


# ---- adding ----


cdef int _add_option(Slice word) noexcept nogil:
    if word.size < 2 or word.data[0] <= c'9':
        return 0
    if is_word(word, b"NX"):
        return SCORE_NEW
    if is_word(word, b"XX"):
        return SCORE_OLD
    if is_word(word, b"GT"):
        return SCORE_GREATER
    if is_word(word, b"LT"):
        return SCORE_LESS
    if is_word(word, b"CH"):
        return ADD_COUNT_CHANGED
    return ADD_INCREMENT if is_word(word, b"INCR") else 0


cdef bint _check_add_options(Reply* reply, int options, size_t words) noexcept nogil:
    """False: the error was replied. `words` counts the arguments behind the options."""
    cdef int exclusive = options & (SCORE_NEW | SCORE_GREATER | SCORE_LESS)
    if words == 0 or words % 2:
        reply_syntax_error(reply)
    elif options & SCORE_NEW and options & SCORE_OLD:
        reply_error(reply, b"ERR XX and NX options at the same time are not compatible")
    elif exclusive & (exclusive - 1):
        reply_error(reply, b"ERR GT, LT, and/or NX options at the same time are not compatible")
    elif options & ADD_INCREMENT and words > 2:
        reply_error(reply, b"ERR INCR option supports a single increment-element pair")
    else:
        return True
    return False


cdef bint _has_duplicates(const Slice* members, size_t count, Slice* room) noexcept nogil:
    cdef size_t i
    memcpy(room, members, count * sizeof(Slice))
    qsort(room, count, sizeof(Slice), compare_slices)
    for i in range(1, count):
        if slice_equal(room[i - 1], room[i]):
            return True
    return False


cdef int _add_in_turn(
    Keyspace keys, Slice key, const Selection* given, int options, int64_t* added, int64_t* changed
) noexcept nogil:
    """One change per member, in one atomic group: a single change cannot write a member twice."""
    cdef int64_t one_added = 0, one_changed = 0
    cdef size_t i
    cdef bint own_group = not keys.atomic
    cdef int status
    # Checked before the first change, because a transaction's group is not rolled back.
    for i in range(given.count):
        if given.members[i].size > <size_t>MAX_KEY:
            return Status.ERR_TOO_LARGE
    status = atomic_begin(keys) if own_group else Status.OK
    if status < 0:
        return status
    for i in range(given.count):
        status = op_sorted_set_add(keys, key, &given.members[i], &given.scores[i], 1, options, &one_added, &one_changed)
        if status < 0:
            break
        added[0] += one_added
        changed[0] += one_changed
    return atomic_finish(keys, status) if own_group else min(status, 0)


cdef void _increment_score(Keyspace keys, Call* call, Slice member, double amount, int options) noexcept nogil:
    cdef Slice key = call.args[1]
    cdef double before = 0.0, after, stored = amount
    cdef int64_t added = 0, changed = 0
    cdef NoopProbe probe = noop_probe(keys, call, call.args[1])
    cdef int status = op_sorted_set_score(keys, key, member, &before)
    cdef bint existed = status > 0
    if status < 0:
        reply_status(call.reply, status)
        return
    after = before + amount
    if options & (SCORE_NEW if status else SCORE_OLD):
        reply_null(call.reply)
        return
    if isnan(after):
        reply_error(call.reply, b"ERR resulting score is not a number (NaN)")
        return
    if status and ((options & SCORE_GREATER and after <= before) or (options & SCORE_LESS and after >= before)):
        reply_null(call.reply)
        return
    status = op_sorted_set_increment(keys, key, member, &stored) if isfinite(amount) else Status.ERR_OVERFLOW
    if status == Status.ERR_OVERFLOW:
        # Increments are finite, so a score beyond them is assigned.
        stored = after
        status = op_sorted_set_add(keys, key, &member, &stored, 1, 0, &added, &changed)
    if status >= 0 and existed and stored == before:
        noop_record(keys, &probe)
    if status < 0:
        reply_status(call.reply, status)
    else:
        reply_double(call.reply, stored)


cdef bint reserve_selection(Call* call, size_t count, Selection* given) noexcept nogil:
    # The second array of members is for finding duplicates.
    call.scratch.size = 0
    if buffer_reserve(call.scratch, count * (sizeof(double) + 2 * sizeof(Slice))) < 0:
        reply_status(call.reply, Status.ERR_MEMORY)
        return False
    given.count = count
    given.scores = <double*>call.scratch.data
    given.members = <Slice*>(given.scores + count)
    return True


cdef void add_selection(Keyspace keys, Call* call, const Selection* given, int options) noexcept nogil:
    cdef int64_t added = 0, changed = 0
    cdef NoopProbe probe = noop_probe(keys, call, call.args[1])
    cdef int status
    if given.count > 1 and _has_duplicates(given.members, given.count, given.members + given.count):
        status = _add_in_turn(keys, call.args[1], given, options, &added, &changed)
    else:
        status = op_sorted_set_add(
            keys, call.args[1], given.members, given.scores, given.count, options, &added, &changed
        )
    if status >= 0 and changed == 0:
        noop_record(keys, &probe)
    reply_count(call.reply, status, changed if options & ADD_COUNT_CHANGED else added)


cdef void _add(Keyspace keys, Call* call, int options) noexcept nogil:
    cdef Selection given
    cdef size_t i, first = 2
    cdef int option
    while first < call.count:
        option = _add_option(call.args[first])
        if option == 0:
            break
        options |= option
        first += 1
    if not _check_add_options(call.reply, options, call.count - first):
        return
    if not reserve_selection(call, (call.count - first) // 2, &given):
        return
    for i in range(given.count):
        given.members[i] = call.args[first + 2 * i + 1]
        if not parse_double(call.args[first + 2 * i], &given.scores[i]):
            reply_not_float(call.reply)
            return
    if options & ADD_INCREMENT:
        _increment_score(keys, call, given.members[0], given.scores[0], options)
    else:
        add_selection(keys, call, &given, options)


cdef void run_zadd(Store store, Call* call) noexcept nogil:
    _add(store.keyspace, call, 0)


cdef void run_zincrby(Store store, Call* call) noexcept nogil:
    _add(store.keyspace, call, ADD_INCREMENT)


# ---- members by name, or in no order ----


cdef void run_zrem(Store store, Call* call) noexcept nogil:
    cdef int64_t removed = 0
    cdef int status = op_remove_elements(
        store.keyspace, call.args[1], KIND_SORTED_SET, call.args + 2, call.count - 2, &removed
    )
    reply_count(call.reply, status, removed)


cdef void run_zcard(Store store, Call* call) noexcept nogil:
    count_elements(store, call, KIND_SORTED_SET)


cdef void _reply_scores(Keyspace keys, Call* call, bint as_array) noexcept nogil:
    cdef size_t i, mark = call.reply.out.size
    cdef double score = 0.0
    cdef int status
    if as_array:
        reply_array(call.reply, <int64_t>call.count - 2)
    for i in range(2, call.count):
        status = op_sorted_set_score(keys, call.args[1], call.args[i], &score)
        if status < 0:
            call.reply.out.size = mark
            reply_status(call.reply, status)
            return
        if status:
            reply_double(call.reply, score)
        else:
            reply_null(call.reply)
    note_lookup(call, not keys.absent)


cdef void run_zscore(Store store, Call* call) noexcept nogil:
    _reply_scores(store.keyspace, call, False)


cdef void run_zmscore(Store store, Call* call) noexcept nogil:
    _reply_scores(store.keyspace, call, True)


cdef void _reply_rank(Keyspace keys, Call* call, const char* name, bint reverse) noexcept nogil:
    cdef bint with_score = call.count == 4
    cdef uint64_t rank = 0
    cdef double score = 0.0
    cdef int status
    if call.count > 4:
        reply_wrong_arity(call.reply, name)
        return
    if with_score and not is_word(call.args[3], b"WITHSCORE"):
        reply_syntax_error(call.reply)
        return
    status = op_sorted_set_rank(keys, call.args[1], call.args[2], &rank)
    if status == 1 and with_score:
        status = op_sorted_set_score(keys, call.args[1], call.args[2], &score)
    if status < 0:
        reply_status(call.reply, status)
        return
    note_lookup(call, not keys.absent)
    if status == 0:
        if with_score:
            reply_null_array(call.reply)
        else:
            reply_null(call.reply)
        return
    if with_score:
        reply_array(call.reply, 2)
    reply_integer(call.reply, head_count(&keys.head, KIND_SORTED_SET) - 1 - rank if reverse else rank)
    if with_score:
        reply_double(call.reply, score)


cdef void run_zrank(Store store, Call* call) noexcept nogil:
    _reply_rank(store.keyspace, call, b"zrank", False)


cdef void run_zrevrank(Store store, Call* call) noexcept nogil:
    _reply_rank(store.keyspace, call, b"zrevrank", True)


cdef void run_zrandmember(Store store, Call* call) noexcept nogil:
    random_elements(store, call, KIND_SORTED_SET)


cdef void run_zscan(Store store, Call* call) noexcept nogil:
    scan_elements(store, call, KIND_SORTED_SET)


# ---- parsing ranges; functions that return False have replied the error ----


cdef bint _parse_score_bound(Call* call, Slice text, bint upper, MemberRange* members) noexcept nogil:
    cdef bint excluded = text.size and text.data[0] == c'('
    cdef double score = 0.0
    cdef char* end
    if excluded:
        text = slice_of(text.data + 1, text.size - 1)
    if not parse_double(text, &score):
        # Redis accepts more in a bound than in a score: the empty string, leading spaces, and 1e999.
        call.scratch.size = 0
        if put_bytes(call.scratch, text.data, text.size) | put_u8(call.scratch, 0):
            reply_status(call.reply, Status.ERR_MEMORY)
            return False
        score = strtod(<const char*>call.scratch.data, &end)
        if end[0] != 0 or isnan(score):
            reply_error(call.reply, b"ERR min or max is not a float")
            return False
    if excluded:
        if score == (-INFINITY if upper else INFINITY):
            members.limit = 0
        score = nextafter(score, -INFINITY if upper else INFINITY)
    if upper:
        members.score_max = score
    else:
        members.score_min = score
    return True


cdef bint _parse_name_bound(Call* call, Slice text, bint upper, MemberRange* members) noexcept nogil:
    cdef NameBound* bound = &members.name_max if upper else &members.name_min
    cdef unsigned char mark = text.data[0] if text.size else 0
    if mark == c'(' or mark == c'[':
        bound.kind = BOUND_EXCLUDED if mark == c'(' else BOUND_INCLUDED
        bound.name = slice_of(text.data + 1, text.size - 1)
    elif text.size != 1 or (mark != c'+' and mark != c'-'):
        reply_error(call.reply, b"ERR min or max not valid string range item")
        return False
    elif mark == (c'-' if upper else c'+'):
        members.limit = 0
    return True


cdef bint _parse_ranks(Keyspace keys, Call* call, const Slice* args, MemberRange* members) noexcept nogil:
    cdef int64_t start = 0, stop = 0, count = 0
    if not (integer_argument(call.reply, args[1], &start) and integer_argument(call.reply, args[2], &stop)):
        return False
    cdef int status = op_cardinality(keys, args[0], KIND_SORTED_SET, &count) if start < 0 or stop < 0 else 0
    if status < 0:
        reply_status(call.reply, status)
        return False
    start = max(start + count, <int64_t>0) if start < 0 else start
    stop = stop + count if stop < 0 else stop
    members.offset = start
    members.limit = <uint64_t>(stop - start) + 1 if start <= stop else 0
    return True


cdef bint _parse_bounds(Keyspace keys, Call* call, const Slice* args, int by, MemberRange* members) noexcept nogil:
    """`args` holds the key and the two ends of the range, in its direction."""
    cdef Slice low = args[2 if members.reverse else 1]
    cdef Slice high = args[1 if members.reverse else 2]
    if by == By.BY_SCORE:
        return _parse_score_bound(call, low, False, members) and _parse_score_bound(call, high, True, members)
    if by == By.BY_NAME:
        return _parse_name_bound(call, low, False, members) and _parse_name_bound(call, high, True, members)
    return _parse_ranks(keys, call, args, members)


cdef bint _parse_query(Keyspace keys, Call* call, size_t key_at, int by, bint reverse, Query* query) noexcept nogil:
    """The arguments of ZRANGE and its relatives. The key is at 2 in ZRANGESTORE, which has no WITHSCORES."""
    cdef int64_t offset = 0, limit = -1
    cdef size_t at = key_at + 3
    cdef Slice word
    query.by = by
    query.with_scores = False
    while at < call.count:
        word = call.args[at]
        if key_at == 1 and is_word(word, b"WITHSCORES"):
            query.with_scores = True
        elif at + 2 < call.count and is_word(word, b"LIMIT"):
            if not integer_argument(call.reply, call.args[at + 1], &offset):
                return False
            if not integer_argument(call.reply, call.args[at + 2], &limit):
                return False
            at += 2
        elif by == By.BY_OPTION and not reverse and is_word(word, b"REV"):
            reverse = True
        elif query.by == By.BY_OPTION and is_word(word, b"BYSCORE"):
            query.by = By.BY_SCORE
        elif query.by == By.BY_OPTION and is_word(word, b"BYLEX"):
            query.by = By.BY_NAME
        else:
            reply_syntax_error(call.reply)
            return False
        at += 1
    if limit != -1 and query.by <= By.BY_RANK:
        reply_error(
            call.reply, b"ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"
        )
        return False
    if query.with_scores and query.by == By.BY_NAME:
        reply_error(call.reply, b"ERR syntax error, WITHSCORES not supported in combination with BYLEX")
        return False
    query.members = all_members(reverse)
    query.members.offset = offset
    query.members.limit = 0 if offset < 0 else (UINT64_MAX if limit < 0 else <uint64_t>limit)
    return _parse_bounds(keys, call, call.args + key_at, query.by, &query.members)


# ---- reading ranges ----


cdef int _select_members(
    Keyspace keys, Call* call, Slice key, MemberRange members, bint stores, Selection* found
) noexcept nogil:
    """As `op_sorted_set_select` into call.scratch, within the limit of a reply or, with `stores`, of writes."""
    members.bytes_max = result_room(call, stores)
    cdef int status = op_sorted_set_select(keys, key, &members, call.scratch, found)
    return refuse_result(call, stores) if status == Status.ERR_TOO_LARGE else status


cdef void _reply_selection(Reply* reply, const Selection* found, int shape) noexcept nogil:
    cdef size_t i
    reply_array(reply, found.count * (2 if shape == Shape.SHAPE_FLAT else 1))
    for i in range(found.count):
        if shape == Shape.SHAPE_PAIRS:
            reply_array(reply, 2)
        reply_bulk(reply, found.members[i])
        if shape != Shape.SHAPE_NAMES:
            reply_double(reply, found.scores[i])


cdef inline int _scored_shape(const Reply* reply) noexcept nogil:
    return Shape.SHAPE_PAIRS if reply.protocol == 3 else Shape.SHAPE_FLAT


cdef void _reply_range(Keyspace keys, Call* call, int by, bint reverse) noexcept nogil:
    cdef Query query
    cdef Selection found
    cdef int status
    if not _parse_query(keys, call, 1, by, reverse, &query):
        return
    status = _select_members(keys, call, call.args[1], query.members, False, &found)
    if status < 0:
        reply_status(call.reply, status)
        return
    note_lookup(call, status)
    _reply_selection(call.reply, &found, _scored_shape(call.reply) if query.with_scores else Shape.SHAPE_NAMES)


cdef void run_zrange(Store store, Call* call) noexcept nogil:
    _reply_range(store.keyspace, call, By.BY_OPTION, False)


cdef void run_zrevrange(Store store, Call* call) noexcept nogil:
    _reply_range(store.keyspace, call, By.BY_RANK, True)


cdef void run_zrangebyscore(Store store, Call* call) noexcept nogil:
    _reply_range(store.keyspace, call, By.BY_SCORE, False)


cdef void run_zrevrangebyscore(Store store, Call* call) noexcept nogil:
    _reply_range(store.keyspace, call, By.BY_SCORE, True)


cdef void run_zrangebylex(Store store, Call* call) noexcept nogil:
    _reply_range(store.keyspace, call, By.BY_NAME, False)


cdef void run_zrevrangebylex(Store store, Call* call) noexcept nogil:
    _reply_range(store.keyspace, call, By.BY_NAME, True)


cdef void store_selection(Store store, Call* call, Slice key, const Selection* found) noexcept nogil:
    cdef int64_t added = 0, changed = 0
    cdef uint64_t after = store.keyspace.last_timestamp()
    cdef int status = op_clear(store.keyspace, key)
    if status >= 0:
        status = op_sorted_set_add(store.keyspace, key, found.members, found.scores, found.count, 0, &added, &changed)
        # The target is deleted already.
        call.aborted = status < 0
    if status >= 0:
        status = end_replacement(store, call, key, after)
    reply_count(call.reply, status, added)


cdef void run_zrangestore(Store store, Call* call) noexcept nogil:
    cdef Query query
    cdef Selection found
    cdef int status
    if not _parse_query(store.keyspace, call, 2, By.BY_OPTION, False, &query):
        return
    status = _select_members(store.keyspace, call, call.args[2], query.members, True, &found)
    if status < 0:
        reply_status(call.reply, status)
    else:
        store_selection(store, call, call.args[1], &found)


cdef void _reply_range_count(Keyspace keys, Call* call, int by) noexcept nogil:
    cdef MemberRange members = all_members(False)
    cdef uint64_t count = 0
    cdef int status
    if not _parse_bounds(keys, call, call.args + 1, by, &members):
        return
    status = op_sorted_set_count_range(keys, call.args[1], &members, &count)
    if status >= 0:
        note_lookup(call, status)
    reply_count(call.reply, status, count)


cdef void run_zcount(Store store, Call* call) noexcept nogil:
    _reply_range_count(store.keyspace, call, By.BY_SCORE)


cdef void run_zlexcount(Store store, Call* call) noexcept nogil:
    _reply_range_count(store.keyspace, call, By.BY_NAME)


# ---- removing ranges ----


cdef int _take_range(Keyspace keys, Call* call, Slice key, const MemberRange* members, Selection* found) noexcept nogil:
    """Remove the members of a range as one change. Their copies are in call.scratch. A Status."""
    cdef int64_t removed = 0
    cdef int status = _select_members(keys, call, key, members[0], True, found)
    if status < 0 or found.count == 0:
        return min(status, 0)
    return op_remove_elements(keys, key, KIND_SORTED_SET, found.members, found.count, &removed)


cdef void _remove_range(Keyspace keys, Call* call, int by) noexcept nogil:
    cdef MemberRange members = all_members(False)
    cdef Selection found
    cdef int status
    if _parse_bounds(keys, call, call.args + 1, by, &members):
        status = _take_range(keys, call, call.args[1], &members, &found)
        reply_count(call.reply, status, found.count)


cdef void run_zremrangebyrank(Store store, Call* call) noexcept nogil:
    _remove_range(store.keyspace, call, By.BY_RANK)


cdef void run_zremrangebyscore(Store store, Call* call) noexcept nogil:
    _remove_range(store.keyspace, call, By.BY_SCORE)


cdef void run_zremrangebylex(Store store, Call* call) noexcept nogil:
    _remove_range(store.keyspace, call, By.BY_NAME)


# ---- popping ----


cdef int64_t _zpop_first(
    Keyspace keys, Call* call, const Slice* names, size_t key_count, bint greatest, uint64_t limit, Selection* found
) noexcept nogil:
    """Pop from the first non-empty key. Its index; `key_count` when there is none; or a negative Status."""
    cdef MemberRange members = all_members(greatest)
    cdef size_t i
    cdef int status
    members.limit = limit
    for i in range(key_count):
        status = _take_range(keys, call, names[i], &members, found)
        if status < 0:
            return status
        if found.count:
            return i
    return key_count


cdef void _zpop(Keyspace keys, Call* call, bint greatest) noexcept nogil:
    cdef Selection found
    cdef int64_t status, limit = 1
    if call.count > 3:
        reply_syntax_error(call.reply)
        return
    if call.count == 3 and not (parse_integer(call.args[2], &limit) and limit >= 0):
        reply_error(call.reply, b"ERR value is out of range, must be positive")
        return
    status = _zpop_first(keys, call, call.args + 1, 1, greatest, limit, &found)
    if status < 0:
        reply_status(call.reply, status)
    else:
        _reply_selection(call.reply, &found, _scored_shape(call.reply) if call.count == 3 else Shape.SHAPE_FLAT)


cdef void run_zpopmin(Store store, Call* call) noexcept nogil:
    _zpop(store.keyspace, call, False)


cdef void run_zpopmax(Store store, Call* call) noexcept nogil:
    _zpop(store.keyspace, call, True)


cdef bint pop_one_member(Store store, Call* call, const Slice* keys, size_t key_count, bint greatest) noexcept nogil:
    cdef Selection found
    cdef int64_t index = _zpop_first(store.keyspace, call, keys, key_count, greatest, 1, &found)
    if index < 0:
        reply_status(call.reply, index)
    elif <size_t>index < key_count:
        reply_array(call.reply, 3)
        reply_bulk(call.reply, client_key(call, keys[index]))
        reply_bulk(call.reply, found.members[0])
        reply_double(call.reply, found.scores[0])
    return index != <int64_t>key_count


cdef bint pop_many_members(Store store, Call* call, size_t numkeys_at) noexcept nogil:
    cdef const Slice* keys = call.args + numkeys_at + 1
    cdef int64_t index, key_count = 0, limit = 1
    cdef size_t end_at, words
    cdef Selection found
    if not (parse_integer(call.args[numkeys_at], &key_count) and key_count > 0):
        reply_error(call.reply, b"ERR numkeys should be greater than 0")
        return True
    end_at = numkeys_at + 1 + <size_t>key_count
    if end_at >= call.count or not (is_word(call.args[end_at], b"MIN") or is_word(call.args[end_at], b"MAX")):
        reply_syntax_error(call.reply)
        return True
    if end_at + 2 < call.count and is_word(call.args[end_at + 1], b"COUNT"):
        if not (parse_integer(call.args[end_at + 2], &limit) and limit > 0):
            reply_error(call.reply, b"ERR count should be greater than 0")
            return True
        words = end_at + 3
    else:
        words = end_at + 1
    if words != call.count:
        reply_syntax_error(call.reply)
        return True
    index = _zpop_first(store.keyspace, call, keys, key_count, is_word(call.args[end_at], b"MAX"), limit, &found)
    if index < 0:
        reply_status(call.reply, index)
    elif index < key_count:
        reply_array(call.reply, 2)
        reply_bulk(call.reply, client_key(call, keys[index]))
        _reply_selection(call.reply, &found, Shape.SHAPE_PAIRS)
    return index != key_count


cdef void run_zmpop(Store store, Call* call) noexcept nogil:
    if not pop_many_members(store, call, 1):
        reply_null_array(call.reply)
