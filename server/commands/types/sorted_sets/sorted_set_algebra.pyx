"""Unions, intersections and differences of sorted sets."""

from libc.math cimport INFINITY, isnan
from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport calloc, free, qsort
from libc.string cimport strlen

from everwrite.crdt.state cimport KIND_NONE, KIND_SET, KIND_SORTED_SET, head_count
from everwrite.keys.collections cimport op_set_contains
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.scans cimport Elements, elements_close, elements_next, elements_open
from everwrite.types.sorted_sets.sorted_sets cimport (
    Members, members_close, members_next, members_open, op_sorted_set_score,
)
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.algebra_sizes cimport Operation, check_algebra_size
from everwrite.server.commands.handlers.reply_sizes cimport refuse_result, result_room
from everwrite.server.commands.types.sorted_sets.scored_members cimport (
    Scored, ScoredList, scored_add, scored_at, scored_free, scored_init, scored_finish, scored_store,
)
from everwrite.server.commands.resp.counts cimport least_argument
from everwrite.server.commands.resp.dispatch cimport Call, note_lookup
from everwrite.server.commands.resp.replies cimport is_word, reply_error_about, reply_status, reply_syntax_error
from everwrite.server.commands.resp.resp cimport reply_array, reply_bulk, reply_error, reply_integer
from everwrite.server.commands.resp.values cimport integer_argument, parse_double, reply_double
from everwrite.util.coding cimport Slice, buffer_reserve, slice_compare, slice_equal, slice_of
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status


cdef enum Combination:
    COMBINE_UNION
    COMBINE_INTERSECTION
    COMBINE_COUNT              # of the intersection
    COMBINE_DIFFERENCE


cdef enum Aggregate:
    AGGREGATE_SUM
    AGGREGATE_MIN
    AGGREGATE_MAX
    AGGREGATE_COUNT            # the sum of the weights


cdef struct Input:
    # A sorted set, or a set whose members all score 1.
    const Slice* key           # in the arguments
    uint64_t size
    double weight
    bint is_set


cdef struct InputWalk:
    Members* members
    Elements* elements
    Slice member
    double score


cdef struct Algebra:
    int combination
    bint stores
    Input* inputs              # in the call's scratch buffer
    size_t input_count
    int aggregate
    bint with_scores
    int64_t limit              # of COMBINE_COUNT; 0: none
    int64_t counted
    size_t room                # for the bytes of the result's members
    ScoredList found           # `order` is nonzero for a member that a difference has removed
    size_t* slots              # open addressing: 1 + an index into `found`
    size_t slot_count


# ---- inputs ----


cdef int _input_open(Keyspace keys, const Input* source, InputWalk* walk) noexcept nogil:
    walk.members, walk.elements, walk.score = NULL, NULL, 1.0
    if source.is_set:
        return elements_open(keys, source.key[0], KIND_SET, &walk.elements)
    return members_open(keys, source.key[0], -INFINITY, INFINITY, False, NULL, &walk.members)


cdef int _input_next(Keyspace keys, InputWalk* walk) noexcept nogil:
    cdef Slice value
    if walk.elements != NULL:
        return elements_next(keys, walk.elements, &walk.member, &value)
    return members_next(keys, walk.members, &walk.member, &walk.score)


cdef void _input_close(Keyspace keys, InputWalk* walk) noexcept nogil:
    elements_close(keys, walk.elements)
    members_close(keys, walk.members)


cdef int _input_score(Keyspace keys, const Input* source, Slice member, double* score) noexcept nogil:
    score[0] = 1.0
    if source.is_set:
        return op_set_contains(keys, source.key[0], member)
    return op_sorted_set_score(keys, source.key[0], member, score)


cdef int _smallest_first(const void* left, const void* right) noexcept nogil:
    """Redis aggregates in this order too, which decides how sums are rounded."""
    cdef const Input* a = <const Input*>left
    cdef const Input* b = <const Input*>right
    if a.size != b.size:
        return 1 if a.size > b.size else -1
    return (a.key > b.key) - (a.key < b.key)


# ---- the result ----


cdef inline double _number(double score) noexcept nogil:
    """Redis stores 0 for the NaN that infinities can produce."""
    return 0.0 if isnan(score) else score


cdef inline double _weighted(const Algebra* work, const Input* source, double score) noexcept nogil:
    return source.weight if work.aggregate == Aggregate.AGGREGATE_COUNT else score * source.weight


cdef double _aggregated(int aggregate, double total, double score) noexcept nogil:
    if aggregate == Aggregate.AGGREGATE_SUM or aggregate == Aggregate.AGGREGATE_COUNT:
        return _number(total + score)
    return score if (score < total if aggregate == Aggregate.AGGREGATE_MIN else score > total) else total


cdef inline Slice _found_member(const Algebra* work, size_t index) noexcept nogil:
    cdef const Scored* item = scored_at(&work.found, index)
    return slice_of(work.found.names.data + item.offset, item.member.size)


cdef int _add_found(Algebra* work, Slice member, double score) noexcept nogil:
    # A difference collects its whole first input, and may still end up small.
    if work.found.names.size > work.room and work.combination != Combination.COMBINE_DIFFERENCE:
        return Status.ERR_TOO_LARGE
    return scored_add(&work.found, member, score, 0)


cdef size_t* _slot_of(Keyspace keys, Algebra* work, Slice member) noexcept nogil:
    """The slot that has a member, or the empty one that would."""
    cdef size_t at = hash64(member, keys.lsm.seed) & (work.slot_count - 1)
    while work.slots[at] and not slice_equal(_found_member(work, work.slots[at] - 1), member):
        at = (at + 1) & (work.slot_count - 1)
    return &work.slots[at]


cdef int _make_slots(Keyspace keys, Algebra* work, size_t members) noexcept nogil:
    """Index the result, with room for so many members."""
    cdef size_t i
    if 2 * members < work.slot_count:
        return Status.OK
    work.slot_count = max(work.slot_count, <size_t>16)
    while work.slot_count <= 2 * members:
        work.slot_count *= 2
    free(work.slots)
    work.slots = <size_t*>calloc(work.slot_count, sizeof(size_t))
    if work.slots == NULL:
        return Status.ERR_MEMORY
    for i in range(work.found.count):
        _slot_of(keys, work, _found_member(work, i))[0] = i + 1
    return Status.OK


cdef int _unite_input(Keyspace keys, Algebra* work, const Input* source) noexcept nogil:
    cdef InputWalk walk
    cdef Scored* known
    cdef size_t* slot
    cdef int status = _input_open(keys, source, &walk)
    while status > 0:
        status = _input_next(keys, &walk)
        if status > 0:
            status = _make_slots(keys, work, max(work.found.count + 1, <size_t>source.size)) or 1
        if status <= 0:
            break
        slot = _slot_of(keys, work, walk.member)
        if slot[0]:
            known = scored_at(&work.found, slot[0] - 1)
            known.score = _aggregated(work.aggregate, known.score, _number(_weighted(work, source, walk.score)))
        else:
            slot[0] = work.found.count + 1
            status = _add_found(work, walk.member, _number(_weighted(work, source, walk.score))) or 1
    _input_close(keys, &walk)
    return status


cdef int _intersect_inputs(Keyspace keys, Algebra* work) noexcept nogil:
    cdef InputWalk walk
    cdef double total, score
    cdef size_t i
    cdef int found, status = _input_open(keys, work.inputs, &walk)
    while status > 0 and (work.limit == 0 or work.counted < work.limit):
        found = status = _input_next(keys, &walk)
        total = _number(_weighted(work, work.inputs, walk.score))
        for i in range(1, work.input_count):
            if found <= 0:
                break
            found = _input_score(keys, &work.inputs[i], walk.member, &score)
            total = _aggregated(work.aggregate, total, _weighted(work, &work.inputs[i], score))
        work.counted += found > 0
        if found > 0 and work.combination != Combination.COMBINE_COUNT:
            found = _add_found(work, walk.member, total)
        if found < 0:
            status = found
    _input_close(keys, &walk)
    return min(status, 0)


cdef int _subtract_input(Keyspace keys, Algebra* work, const Input* source) noexcept nogil:
    """Mark the members that an input has, by a walk along the smaller of it and the result."""
    cdef InputWalk walk
    cdef double score
    cdef size_t i
    cdef int status
    if source.size >= work.found.count:
        for i in range(work.found.count):
            if scored_at(&work.found, i).order == 0:
                status = _input_score(keys, source, _found_member(work, i), &score)
                if status < 0:
                    return status
                scored_at(&work.found, i).order = status
        return Status.OK
    status = _input_open(keys, source, &walk)
    while status > 0:
        status = _input_next(keys, &walk)
        i = _slot_of(keys, work, walk.member)[0] if status > 0 else 0
        if i:
            scored_at(&work.found, i - 1).order = 1
    _input_close(keys, &walk)
    return status


cdef int _combine_inputs(Keyspace keys, Algebra* work) noexcept nogil:
    cdef size_t i, kept = 0
    cdef int status = Status.OK
    if work.combination == Combination.COMBINE_DIFFERENCE:
        status = _unite_input(keys, work, work.inputs)
        for i in range(1, work.input_count):
            status = status or _subtract_input(keys, work, &work.inputs[i])
        for i in range(work.found.count):
            if scored_at(&work.found, i).order == 0:
                scored_at(&work.found, kept)[0] = scored_at(&work.found, i)[0]
                kept += 1
        work.found.count = kept
        return status
    qsort(work.inputs, work.input_count, sizeof(Input), _smallest_first)
    if work.combination != Combination.COMBINE_UNION:
        return _intersect_inputs(keys, work)
    for i in range(work.input_count):
        status = status or _unite_input(keys, work, &work.inputs[i])
    return status


cdef int _by_score(const void* left, const void* right) noexcept nogil:
    cdef const Scored* a = <const Scored*>left
    cdef const Scored* b = <const Scored*>right
    return slice_compare(a.member, b.member) if a.score == b.score else 1 if a.score > b.score else -1


cdef void _reply_combined(Call* call, Algebra* work) noexcept nogil:
    cdef bint pairs = work.with_scores and call.reply.protocol == 3
    cdef size_t i
    scored_finish(&work.found, _by_score)
    reply_array(call.reply, work.found.count * (2 if work.with_scores and not pairs else 1))
    for i in range(work.found.count):
        if pairs:
            reply_array(call.reply, 2)
        reply_bulk(call.reply, scored_at(&work.found, i).member)
        if work.with_scores:
            reply_double(call.reply, scored_at(&work.found, i).score + 0.0)


# ---- parsing; False: the error was replied ----


cdef bint _parse_inputs(Keyspace keys, Call* call, size_t first, Algebra* work) noexcept nogil:
    cdef int64_t count = 0
    cdef uint64_t size
    cdef size_t i
    cdef int kind
    if not integer_argument(call.reply, call.args[first - 1], &count):
        return False
    if count < 1:
        reply_error_about(
            call.reply, b"ERR at least 1 input key is needed for '",
            slice_of(call.command.text, strlen(call.command.text)), b"' command",
        )
        return False
    if <uint64_t>count > call.count - first:
        reply_syntax_error(call.reply)
        return False
    if buffer_reserve(call.scratch, count * sizeof(Input)) < 0:
        reply_status(call.reply, Status.ERR_MEMORY)
        return False
    work.inputs, work.input_count = <Input*>call.scratch.data, count
    for i in range(work.input_count):
        kind = keys.begin(call.args[first + i])
        if kind != KIND_NONE and kind != KIND_SET and kind != KIND_SORTED_SET:
            reply_status(call.reply, kind if kind < 0 else Status.ERR_WRONG_TYPE)
            return False
        note_lookup(call, kind != KIND_NONE)
        size = head_count(&keys.head, kind) if kind else 0
        work.inputs[i] = Input(call.args + first + i, size, 1.0, kind == KIND_SET)
    return True


cdef int _aggregate_named(Slice name) noexcept nogil:
    if is_word(name, b"SUM"):
        return Aggregate.AGGREGATE_SUM
    if is_word(name, b"MIN"):
        return Aggregate.AGGREGATE_MIN
    if is_word(name, b"COUNT"):
        return Aggregate.AGGREGATE_COUNT
    return Aggregate.AGGREGATE_MAX if is_word(name, b"MAX") else -1


cdef bint _parse_algebra_options(Call* call, size_t at, Algebra* work) noexcept nogil:
    cdef bint counts = work.combination == Combination.COMBINE_COUNT
    cdef bint weighs = not counts and work.combination != Combination.COMBINE_DIFFERENCE
    cdef size_t i, more
    while at < call.count:
        more = call.count - at - 1
        if weighs and more >= work.input_count and is_word(call.args[at], b"WEIGHTS"):
            for i in range(work.input_count):
                at += 1
                if not parse_double(call.args[at], &work.inputs[i].weight):
                    reply_error(call.reply, b"ERR weight value is not a float")
                    return False
        elif weighs and more and is_word(call.args[at], b"AGGREGATE") and _aggregate_named(call.args[at + 1]) >= 0:
            at += 1
            work.aggregate = _aggregate_named(call.args[at])
        elif counts and more and is_word(call.args[at], b"LIMIT"):
            at += 1
            if not least_argument(call, at, 0, b"ERR LIMIT can't be negative", &work.limit):
                return False
        elif not (counts or work.stores) and is_word(call.args[at], b"WITHSCORES"):
            work.with_scores = True
        else:
            reply_syntax_error(call.reply)
            return False
        at += 1
    return True


cdef int _check_size(Keyspace keys, Call* call, size_t first, Algebra* work) noexcept nogil:
    cdef int operation = Operation.INTERSECTION
    work.room = result_room(call, work.stores)
    if work.combination == Combination.COMBINE_COUNT:
        return Status.OK
    if work.combination != Combination.COMBINE_INTERSECTION:
        operation = Operation.UNION if work.combination == Combination.COMBINE_UNION else Operation.DIFFERENCE
    return check_algebra_size(keys, call, operation, call.args + first, work.input_count, work.stores)


cdef void _run_algebra(Store store, Call* call, int combination, bint stores) noexcept nogil:
    cdef Algebra work
    cdef size_t first = 3 if stores else 2
    work.combination, work.stores, work.aggregate = combination, stores, Aggregate.AGGREGATE_SUM
    work.with_scores, work.limit, work.counted, work.slots, work.slot_count = False, 0, 0, NULL, 0
    if not _parse_inputs(store.keyspace, call, first, &work):
        return
    if not _parse_algebra_options(call, first + work.input_count, &work):
        return
    scored_init(&work.found)
    cdef int status = _check_size(store.keyspace, call, first, &work) or _combine_inputs(store.keyspace, &work)
    free(work.slots)
    if status < 0:
        reply_status(call.reply, refuse_result(call, stores) if status == Status.ERR_TOO_LARGE else status)
    elif combination == Combination.COMBINE_COUNT:
        reply_integer(call.reply, work.counted)
    elif stores:
        scored_finish(&work.found, NULL)
        scored_store(store, call, call.args[1], &work.found)
    else:
        _reply_combined(call, &work)
    scored_free(&work.found)


cdef void run_zunion(Store store, Call* call) noexcept nogil:
    _run_algebra(store, call, Combination.COMBINE_UNION, False)


cdef void run_zunionstore(Store store, Call* call) noexcept nogil:
    _run_algebra(store, call, Combination.COMBINE_UNION, True)


cdef void run_zinter(Store store, Call* call) noexcept nogil:
    _run_algebra(store, call, Combination.COMBINE_INTERSECTION, False)


cdef void run_zinterstore(Store store, Call* call) noexcept nogil:
    _run_algebra(store, call, Combination.COMBINE_INTERSECTION, True)


cdef void run_zdiff(Store store, Call* call) noexcept nogil:
    _run_algebra(store, call, Combination.COMBINE_DIFFERENCE, False)


cdef void run_zdiffstore(Store store, Call* call) noexcept nogil:
    _run_algebra(store, call, Combination.COMBINE_DIFFERENCE, True)


cdef void run_zintercard(Store store, Call* call) noexcept nogil:
    _run_algebra(store, call, Combination.COMBINE_COUNT, False)
