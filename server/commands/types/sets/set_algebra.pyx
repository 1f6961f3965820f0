"""Intersections, unions and differences of sets."""

from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport qsort

from everwrite.crdt.state cimport KIND_SET
from everwrite.keys.collections cimport loaded_set_contains, op_cardinality, op_set_add, op_set_contains
from everwrite.keys.generic cimport op_clear
from everwrite.keys.scans cimport Elements, elements_close, elements_next, elements_open
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.algebra_sizes cimport Operation, check_algebra_size
from everwrite.server.commands.handlers.replacing cimport end_replacement
from everwrite.server.commands.handlers.reply_sizes cimport refuse_result, result_room
from everwrite.server.commands.resp.counts cimport least_argument
from everwrite.server.commands.resp.dispatch cimport FAMILY_WRITE, Call, note_lookup
from everwrite.server.commands.resp.replies cimport is_word, reply_count, reply_status, reply_syntax_error
from everwrite.server.commands.resp.resp cimport reply_bulk, reply_error, reply_set
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, put_bytes, slice_compare, slice_equal
from everwrite.util.slice_order cimport compare_slices
from everwrite.util.slice_stack cimport stack_push, stack_slices
from everwrite.util.status cimport Status


cdef struct Operand:
    int64_t size
    Slice key


cdef struct Result:
    Buffer stack            # of members
    Buffer array            # of slices that point into it
    uint64_t count
    uint64_t limit          # stop at this count; 0: none
    size_t room             # for the bytes of distinct members
    bint counts_only


cdef Result _result() noexcept nogil:
    cdef Result result
    buffer_init(&result.stack)
    buffer_init(&result.array)
    result.count = result.limit = result.room = 0
    result.counts_only = False
    return result


cdef void _free(Result* result) noexcept nogil:
    buffer_free(&result.stack)
    buffer_free(&result.array)


cdef int _by_size(const void* left, const void* right) noexcept nogil:
    cdef const Operand* a = <const Operand*>left
    cdef const Operand* b = <const Operand*>right
    return slice_compare(a.key, b.key) if a.size == b.size else 1 if a.size > b.size else -1


cdef size_t _distinct(Operand* operands, size_t count) noexcept nogil:
    """Sort operands by size, drop repeated ones, and return how many are left."""
    cdef size_t i, kept = 0
    qsort(operands, count, sizeof(Operand), _by_size)
    for i in range(count):
        if kept == 0 or not slice_equal(operands[i].key, operands[kept - 1].key):
            operands[kept] = operands[i]
            kept += 1
    return kept


cdef int _collect(
    Store store, Slice key, const Operand* others, size_t count, bint inside, Result* result
) noexcept nogil:
    """Add the members of a set that are in all `others` (`inside`), or in none."""
    cdef Elements* it
    cdef Slice member, value
    cdef size_t i, before = result.stack.size, loaded = count
    cdef int found, status = elements_open(store.keyspace, key, KIND_SET, &it)
    while status > 0 and (result.limit == 0 or result.count < result.limit):
        status = elements_next(store.keyspace, it, &member, &value)
        found = inside
        for i in range(count if status > 0 else 0):
            if others[i].size == 0:
                found = 0
            elif loaded == i:
                found = loaded_set_contains(store.keyspace, member)
            else:
                found, loaded = op_set_contains(store.keyspace, others[i].key, member), i
            if found != inside:
                break
        if found < 0:
            status = found
        elif status > 0 and found == inside:
            result.count += 1
            if not result.counts_only and stack_push(&result.stack, member) != 0:
                status = Status.ERR_MEMORY
            elif result.stack.size - before > result.room:
                status = Status.ERR_TOO_LARGE
    elements_close(store.keyspace, it)
    return min(status, 0)


cdef int _deduplicate(Result* result) noexcept nogil:
    cdef Slice* members = stack_slices(&result.stack, result.count, &result.array)
    cdef Buffer distinct
    cdef uint64_t i, count = 0
    cdef int failed = 0
    if members == NULL:
        return Status.ERR_MEMORY
    qsort(members, result.count, sizeof(Slice), compare_slices)
    buffer_init(&distinct)
    for i in range(result.count):
        if i == 0 or not slice_equal(members[i], members[i - 1]):
            failed |= stack_push(&distinct, members[i])
            count += 1
    buffer_free(&result.stack)
    result.stack = distinct
    result.count = count
    return Status.ERR_MEMORY if failed else Status.OK


cdef int _unite(Store store, const Operand* operands, size_t count, Result* result) noexcept nogil:
    cdef uint64_t distinct = 0
    cdef size_t i
    cdef int status = Status.OK
    for i in range(count):
        status = _collect(store, operands[i].key, NULL, 0, True, result)
        if status == Status.OK and i and (i == count - 1 or result.count > 2 * distinct + 4096):
            status = _deduplicate(result)
            distinct = result.count
            if status == Status.OK and result.stack.size > result.room:
                status = Status.ERR_TOO_LARGE
        if status < 0:
            break
    return status


cdef int _compute(Store store, Call* call, int operation, size_t first, size_t count, Result* result) noexcept nogil:
    """Combine the `count` sets that the arguments name from position `first` on."""
    cdef Operand operand
    cdef size_t i
    cdef bint stores = call.command.family == FAMILY_WRITE
    cdef int status = Status.OK
    for i in range(count):
        operand.key = call.args[first + i]
        status = op_cardinality(store.keyspace, operand.key, KIND_SET, &operand.size)
        if status < 0:
            return status
        note_lookup(call, operand.size > 0)
        if put_bytes(call.scratch, &operand, sizeof(Operand)) != 0:
            return Status.ERR_MEMORY
    result.room = result_room(call, stores)
    if not result.counts_only:
        status = check_algebra_size(store.keyspace, call, operation, call.args + first, count, stores)
    if status >= 0:
        status = _combine_sets(store, operation, <Operand*>call.scratch.data, count, result)
    return refuse_result(call, stores) if status == Status.ERR_TOO_LARGE else status


cdef int _combine_sets(Store store, int operation, Operand* operands, size_t count, Result* result) noexcept nogil:
    if operation == Operation.DIFFERENCE:
        return _collect(store, operands[0].key, operands + 1, _distinct(operands + 1, count - 1), False, result)
    count = _distinct(operands, count)
    if operation == Operation.UNION:
        return _unite(store, operands, count, result)
    return _collect(store, operands[0].key, operands + 1, count - 1, True, result)


cdef void _reply_members(Store store, Call* call, int operation) noexcept nogil:
    cdef Result result = _result()
    cdef int status = _compute(store, call, operation, 1, call.count - 1, &result)
    cdef const Slice* members = stack_slices(&result.stack, result.count, &result.array) if status >= 0 else NULL
    if members == NULL:
        reply_status(call.reply, status if status < 0 else Status.ERR_MEMORY)
    else:
        reply_set(call.reply, result.count)
        while result.count:
            result.count -= 1
            reply_bulk(call.reply, members[result.count])
    _free(&result)


cdef void _store_members(Store store, Call* call, int operation) noexcept nogil:
    cdef Result result = _result()
    cdef int64_t added = 0
    cdef const Slice* members = NULL
    cdef uint64_t after = store.keyspace.last_timestamp()
    cdef int status = _compute(store, call, operation, 2, call.count - 2, &result)
    if status >= 0:
        members = stack_slices(&result.stack, result.count, &result.array)
        status = op_clear(store.keyspace, call.args[1]) if members != NULL else Status.ERR_MEMORY
    if status >= 0 and result.count:
        status = op_set_add(store.keyspace, call.args[1], members, result.count, &added)
        call.aborted = status < 0
    if status >= 0:
        status = end_replacement(store, call, call.args[1], after)
    reply_count(call.reply, status, added)
    _free(&result)


cdef void run_sinter(Store store, Call* call) noexcept nogil:
    _reply_members(store, call, Operation.INTERSECTION)


cdef void run_sunion(Store store, Call* call) noexcept nogil:
    _reply_members(store, call, Operation.UNION)


cdef void run_sdiff(Store store, Call* call) noexcept nogil:
    _reply_members(store, call, Operation.DIFFERENCE)


cdef void run_sinterstore(Store store, Call* call) noexcept nogil:
    _store_members(store, call, Operation.INTERSECTION)


cdef void run_sunionstore(Store store, Call* call) noexcept nogil:
    _store_members(store, call, Operation.UNION)


cdef void run_sdiffstore(Store store, Call* call) noexcept nogil:
    _store_members(store, call, Operation.DIFFERENCE)


cdef void run_sintercard(Store store, Call* call) noexcept nogil:
    cdef Result result = _result()
    cdef int64_t key_count = 0, limit = 0
    cdef size_t at
    cdef int status
    if not least_argument(call, 1, 1, b"ERR numkeys should be greater than 0", &key_count):
        return
    if <uint64_t>key_count > call.count - 2:
        reply_error(call.reply, b"ERR Number of keys can't be greater than number of args")
        return
    for at in range(<size_t>key_count + 2, call.count, 2):
        if at + 1 == call.count or not is_word(call.args[at], b"LIMIT"):
            reply_syntax_error(call.reply)
            return
        if not least_argument(call, at + 1, 0, b"ERR LIMIT can't be negative", &limit):
            return
    result.counts_only = True
    result.limit = limit
    status = _compute(store, call, Operation.INTERSECTION, 2, key_count, &result)
    reply_count(call.reply, status, result.count)
