"""Commands on lists, which the engine stores as sequences."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.state cimport KIND_SEQUENCE
from everwrite.keys.atomic cimport atomic_begin, atomic_finish
from everwrite.keys.collections cimport op_cardinality, op_remove_elements
from everwrite.keys.deltas cimport remove_last_elements
from everwrite.types.lists.sequences cimport Items, Where
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.reply_sizes cimport BULK_BYTES_MIN, reply_fits, reply_may_outgrow
from everwrite.server.commands.resp.counts cimport count_argument, least_argument
from everwrite.server.commands.resp.dispatch cimport Call, client_key, note_lookup, reply_value
from everwrite.server.commands.resp.replies cimport (
    is_word, reply_count, reply_status, reply_syntax_error, reply_wrong_arity,
)
from everwrite.server.commands.resp.resp cimport (
    reply_array, reply_bulk, reply_error, reply_integer, reply_null, reply_ok,
)
from everwrite.server.commands.resp.values cimport integer_argument, reply_null_array
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, load_u64, put_bytes, put_u64, slice_equal,
)
from everwrite.util.slice_stack cimport stack_push, stack_slices, stack_top
from everwrite.util.status cimport Status

cdef enum:
    # Items that one update removes; many more would not fit into a replication batch.
    REMOVED_MAX = 1 << 20


cdef int64_t _length(Store store, Slice key) noexcept nogil:
    """The length of a list, or a negative Status."""
    cdef int64_t length = 0
    cdef int status = op_cardinality(store.keyspace, key, KIND_SEQUENCE, &length)
    return status if status < 0 else length


cdef void _replace_reply(Call* call, size_t mark, int status) noexcept nogil:
    call.reply.out.size = mark
    reply_status(call.reply, status)


cdef bint side_argument(Call* call, size_t at, bint* back) noexcept nogil:
    back[0] = is_word(call.args[at], b"RIGHT")
    if back[0] or is_word(call.args[at], b"LEFT"):
        return True
    reply_syntax_error(call.reply)
    return False


# ---- pushing ----


cdef void _push(Store store, Call* call, bint back, bint must_exist) noexcept nogil:
    cdef int64_t length = _length(store, call.args[1]) if must_exist else 1
    if length > 0:
        length = store.deques.push(call.args[1], back, call.args + 2, call.count - 2)
    reply_count(call.reply, <int>min(length, 0), length)


cdef void run_lpush(Store store, Call* call) noexcept nogil:
    _push(store, call, False, False)


cdef void run_rpush(Store store, Call* call) noexcept nogil:
    _push(store, call, True, False)


cdef void run_lpushx(Store store, Call* call) noexcept nogil:
    _push(store, call, False, True)


cdef void run_rpushx(Store store, Call* call) noexcept nogil:
    _push(store, call, True, True)


# ---- popping ----


cdef void _measure_peeked(Store store, Call* call, int64_t first, int64_t count) noexcept nogil:
    """Fail the reply unless the peeked items from `first` on fit into it."""
    cdef Slice value
    cdef size_t total = 0
    while first < count and reply_fits(call.reply, total) and store.deques.value(first, &value) >= 0:
        total += value.size + BULK_BYTES_MIN
        first += 1
    reply_fits(call.reply, total)


cdef void _reply_and_drop(Store store, Call* call, int64_t count, size_t mark) noexcept nogil:
    """Reply with the peeked items, and remove them unless the reply, which begins at `mark`, has failed."""
    cdef Slice value
    cdef int64_t i
    cdef bint measured = False
    cdef int status = Status.OK
    for i in range(count):
        status = store.deques.value(i, &value)
        if status < 0 or call.reply.failed:
            break
        reply_bulk(call.reply, value)
        if not measured and reply_may_outgrow(call.reply, mark, i + 1, count):
            measured = True
            _measure_peeked(store, call, i + 1, count)
    if status == Status.OK and not call.reply.failed:
        status = store.deques.drop()
    if status < 0:
        _replace_reply(call, mark, status)


cdef void _pop(Store store, Call* call, bint back) noexcept nogil:
    cdef size_t mark = call.reply.out.size
    cdef int64_t wanted = 1, found
    if call.count > 3:
        reply_wrong_arity(call.reply, call.command.text)
        return
    if call.count == 3 and not least_argument(call, 2, 0, b"ERR value is out of range, must be positive", &wanted):
        return
    found = store.deques.peek(call.args[1], back, max(wanted, 1))
    if found < 0:
        reply_status(call.reply, <int>found)
    elif found == 0 and call.count == 3:
        reply_null_array(call.reply)
    elif found == 0:
        reply_null(call.reply)
    elif wanted == 0:
        reply_array(call.reply, 0)
    else:
        if call.count == 3:
            reply_array(call.reply, found)
        _reply_and_drop(store, call, found, mark)


cdef void run_lpop(Store store, Call* call) noexcept nogil:
    _pop(store, call, False)


cdef void run_rpop(Store store, Call* call) noexcept nogil:
    _pop(store, call, True)


cdef bint _pop_first(
    Store store, Call* call, const Slice* keys, size_t key_count, bint back, int64_t wanted
) noexcept nogil:
    """Pop from the first list that has items: an array of up to `wanted`, or with 0 a single item."""
    cdef size_t i, mark = call.reply.out.size
    cdef int64_t found
    for i in range(key_count):
        found = store.deques.peek(keys[i], back, max(wanted, 1))
        if found < 0:
            reply_status(call.reply, <int>found)
        elif found:
            reply_array(call.reply, 2)
            reply_bulk(call.reply, client_key(call, keys[i]))
            if wanted:
                reply_array(call.reply, found)
            _reply_and_drop(store, call, found, mark)
        if found:
            return True
    return False


cdef bint pop_one_item(Store store, Call* call, const Slice* keys, size_t key_count, bint back) noexcept nogil:
    return _pop_first(store, call, keys, key_count, back, 0)


cdef bint pop_many_items(Store store, Call* call, size_t numkeys_at) noexcept nogil:
    cdef int64_t key_count = 0, wanted = 1
    cdef size_t at
    cdef bint back = False
    if not least_argument(call, numkeys_at, 1, b"ERR numkeys should be greater than 0", &key_count):
        return True
    if <uint64_t>key_count >= call.count - numkeys_at - 1:
        reply_syntax_error(call.reply)
        return True
    at = numkeys_at + 1 + key_count
    if not side_argument(call, at, &back):
        return True
    if at + 2 < call.count and is_word(call.args[at + 1], b"COUNT"):
        at += 2
        if not least_argument(call, at, 1, b"ERR count should be greater than 0", &wanted):
            return True
    if at + 1 < call.count:
        reply_syntax_error(call.reply)
        return True
    return _pop_first(store, call, call.args + numkeys_at + 1, key_count, back, wanted)


cdef void run_lmpop(Store store, Call* call) noexcept nogil:
    if not pop_many_items(store, call, 1):
        reply_null_array(call.reply)


cdef bint move_item(Store store, Call* call, bint from_back, bint to_back) noexcept nogil:
    cdef size_t mark = call.reply.out.size
    cdef Slice value
    cdef int64_t status = store.deques.peek(call.args[1], from_back, 1)
    if status == 0:
        return False
    if status > 0:
        status = store.deques.value(0, &value)
    if status >= 0:
        reply_bulk(call.reply, value)
        if call.reply.failed or (from_back == to_back and slice_equal(call.args[1], call.args[2])):
            return True
        call.scratch.size = 0
        status = Status.ERR_MEMORY if put_bytes(call.scratch, value.data, value.size) else Status.OK
        value = buffer_slice(call.scratch)
    # The push comes first: it checks the target's type, and a rotated list keeps its TTL.
    if status >= 0:
        status = store.deques.push(call.args[2], to_back, &value, 1)
    if status >= 0:
        status = store.deques.peek(call.args[1], from_back, 1)
        if status >= 0:
            status = store.deques.drop()
        call.aborted = status < 0
    if status < 0:
        _replace_reply(call, mark, <int>status)
    return True


cdef void run_lmove(Store store, Call* call) noexcept nogil:
    cdef bint from_back = False, to_back = False
    if side_argument(call, 3, &from_back) and side_argument(call, 4, &to_back):
        if not move_item(store, call, from_back, to_back):
            reply_null(call.reply)


cdef void run_rpoplpush(Store store, Call* call) noexcept nogil:
    if not move_item(store, call, True, False):
        reply_null(call.reply)


# ---- by index ----


cdef void run_llen(Store store, Call* call) noexcept nogil:
    cdef int64_t length = _length(store, call.args[1])
    if length >= 0:
        note_lookup(call, length > 0)
    reply_count(call.reply, <int>min(length, 0), length)


cdef int64_t _range_arguments(Store store, Call* call, int64_t* start, int64_t* count) noexcept nogil:
    """Resolve args[2] and args[3] against the list, and return its length. Negative: the error was replied."""
    cdef int64_t stop = 0, length
    if not (integer_argument(call.reply, call.args[2], start) and integer_argument(call.reply, call.args[3], &stop)):
        return -1
    length = _length(store, call.args[1])
    if length < 0:
        reply_status(call.reply, <int>length)
        return -1
    if start[0] < 0:
        start[0] = max(start[0] + length, 0)
    stop = stop + length if stop < 0 else min(stop, length - 1)
    count[0] = stop - start[0] + 1 if start[0] <= stop else 0
    return length


cdef void _measure_items(Store store, Call* call, Slice after, int64_t count) noexcept nogil:
    """Fail the reply unless the `count` items behind a position fit into it."""
    cdef Items* it = NULL
    cdef Slice position, value
    cdef size_t total = 0
    if store.sequences.items_open(call.args[1], False, &after, True, &it) <= 0:
        return
    while reply_fits(call.reply, total) and count and store.sequences.items_next(it, &position, &value) > 0:
        total += value.size + BULK_BYTES_MIN
        count -= 1
    store.sequences.items_close(it)


cdef void run_lrange(Store store, Call* call) noexcept nogil:
    cdef size_t mark = call.reply.out.size
    cdef int64_t start = 0, count = 0
    cdef int64_t length = _range_arguments(store, call, &start, &count), sent = 0
    cdef Items* it = NULL
    cdef Slice position, value
    cdef bint measured = False
    cdef int status
    if length < 0:
        return
    note_lookup(call, length > 0)
    reply_array(call.reply, count)
    if count == 0:
        return
    if start:
        status = store.sequences.items_open_at(call.args[1], start, False, &it, &position, &value)
    else:
        status = store.sequences.items_open(call.args[1], False, NULL, False, &it)
        if status > 0:
            status = store.sequences.items_next(it, &position, &value)
    while status > 0 and not call.reply.failed:
        reply_bulk(call.reply, value)
        sent += 1
        if sent == count:
            break
        if not measured and reply_may_outgrow(call.reply, mark, sent, count):
            measured = True
            _measure_items(store, call, position, count - sent)
        status = store.sequences.items_next(it, &position, &value)
    store.sequences.items_close(it)
    if status < 0:
        _replace_reply(call, mark, status)
    elif status == 0:
        # The key has expired since its length was read.
        call.reply.out.size = mark
        reply_array(call.reply, 0)


cdef inline uint64_t _from_its_end(int64_t index) noexcept nogil:
    return -(index + 1) if index < 0 else index


cdef void run_lindex(Store store, Call* call) noexcept nogil:
    cdef int64_t index = 0, length = _length(store, call.args[1])
    cdef Items* it = NULL
    cdef Slice position, value
    cdef int found = <int>min(length, 0)
    if length > 0:
        if not integer_argument(call.reply, call.args[2], &index):
            return
        found = store.sequences.items_open_at(call.args[1], _from_its_end(index), index < 0, &it, &position, &value)
    reply_value(call, found, value)
    store.sequences.items_close(it)


cdef void run_lset(Store store, Call* call) noexcept nogil:
    cdef int64_t index = 0, length = _length(store, call.args[1])
    cdef int status = <int>min(length, 0)
    if length > 0:
        if not integer_argument(call.reply, call.args[2], &index):
            return
        status = store.sequences.set_at(call.args[1], _from_its_end(index), index < 0, call.args[3])
    if status < 0:
        reply_status(call.reply, status)
    elif status:
        reply_ok(call.reply)
    elif length:
        reply_error(call.reply, b"ERR index out of range")
    else:
        reply_error(call.reply, b"ERR no such key")


cdef int _drop_items(Store store, Slice key, bint back, int64_t count) noexcept nogil:
    cdef int64_t found
    cdef int status = Status.OK
    while count and status == Status.OK:
        found = store.deques.peek(key, back, min(count, <int64_t>REMOVED_MAX))
        if found <= 0:
            return <int>found
        status = store.deques.drop()
        count -= found
    return status


cdef int _trim(Store store, Slice key, int64_t front, int64_t back) noexcept nogil:
    cdef bint grouped = front and back and front + back <= REMOVED_MAX and not store.keyspace.atomic
    cdef int status = atomic_begin(store.keyspace) if grouped else Status.OK
    if status < 0:
        return status
    status = _drop_items(store, key, False, front)
    if status == Status.OK:
        status = _drop_items(store, key, True, back)
    return atomic_finish(store.keyspace, status) if grouped else status


cdef void run_ltrim(Store store, Call* call) noexcept nogil:
    cdef int64_t start = 0, count = 0
    cdef int64_t length = _range_arguments(store, call, &start, &count)
    cdef int status = Status.OK
    if length < 0:
        return
    if count:
        status = _trim(store, call.args[1], start, length - start - count)
    elif length:
        status = min(store.keyspace.begin(call.args[1]), 0) or remove_last_elements(store.keyspace)
    if status < 0:
        reply_status(call.reply, status)
    else:
        reply_ok(call.reply)


# ---- by value ----


cdef struct Search:
    Slice value
    bint reverse
    uint64_t skipped            # matches to pass over first
    uint64_t wanted             # matches; 0: all
    uint64_t compared           # items; 0: all
    bint positions              # collect a stack of positions, and not an array of 64-bit indexes
    int64_t length              # set by the search
    int64_t index               # of the last match


cdef Search _search_for(Slice value, bint reverse, uint64_t wanted, bint positions) noexcept nogil:
    return Search(value, reverse, 0, wanted, 0, positions, 0, 0)


cdef int64_t _search(Store store, Call* call, Search* search) noexcept nogil:
    """Collect matches in the list args[1] into `call.scratch`. Returns their number, or a negative Status."""
    cdef Items* it = NULL
    cdef Slice position, value
    cdef uint64_t found = 0, seen = 0, limit
    cdef int status
    search.length = _length(store, call.args[1])
    if search.length <= 0:
        return search.length
    # Stopping at the last item also avoids the deletion markers behind it.
    limit = min(search.compared - 1, <uint64_t>search.length - 1) + 1
    status = store.sequences.items_open(call.args[1], search.reverse, NULL, False, &it)
    while status > 0 and seen < limit and (search.wanted == 0 or found < search.wanted):
        status = store.sequences.items_next(it, &position, &value)
        seen += 1
        if status <= 0 or not slice_equal(value, search.value):
            continue
        if search.skipped:
            search.skipped -= 1
            continue
        found += 1
        search.index = search.length - <int64_t>seen if search.reverse else <int64_t>seen - 1
        if stack_push(call.scratch, position) if search.positions else put_u64(call.scratch, search.index):
            status = Status.ERR_MEMORY
    store.sequences.items_close(it)
    return status if status < 0 else <int64_t>found


cdef void run_linsert(Store store, Call* call) noexcept nogil:
    cdef Search search = _search_for(call.args[3], False, 1, True)
    cdef bint after = is_word(call.args[2], b"AFTER")
    cdef Slice pivot
    cdef int64_t status
    if not after and not is_word(call.args[2], b"BEFORE"):
        reply_syntax_error(call.reply)
        return
    status = _search(store, call, &search)
    if status <= 0:
        reply_count(call.reply, <int>status, -1 if search.length else 0)
        return
    if search.index == (search.length - 1 if after else 0):
        status = store.deques.push(call.args[1], after, call.args + 4, 1)
    else:
        pivot = stack_top(call.scratch)
        status = store.sequences.insert(
            call.args[1], Where.AFTER_POSITION if after else Where.BEFORE_POSITION, pivot, 0, call.args + 4, 1
        )
    reply_count(call.reply, <int>min(status, 0), search.length + 1)


cdef void run_lrem(Store store, Call* call) noexcept nogil:
    cdef Search search
    cdef Buffer array
    cdef const Slice* positions
    cdef int64_t count = 0, found, done = 0, removed = 0
    cdef int status
    if not count_argument(call, 2, &count):
        return
    search = _search_for(call.args[3], count < 0, -count if count < 0 else count, True)
    found = _search(store, call, &search)
    status = <int>min(found, 0)
    if found > 0:
        buffer_init(&array)
        positions = stack_slices(call.scratch, found, &array)
        if positions == NULL:
            status = Status.ERR_MEMORY
        while status == Status.OK and done < found:
            count = min(found - done, <int64_t>REMOVED_MAX)
            status = op_remove_elements(store.keyspace, call.args[1], KIND_SEQUENCE, positions + done, count, &removed)
            done += count
        buffer_free(&array)
    reply_count(call.reply, status, found)


cdef bint _lpos_options(Call* call, Search* search, bint* counted) noexcept nogil:
    cdef int64_t number = 0
    cdef size_t at
    for at in range(4, call.count + 1, 2):
        if at < call.count and is_word(call.args[at - 1], b"RANK"):
            if not count_argument(call, at, &number):
                return False
            if number == 0:
                reply_error(
                    call.reply,
                    b"ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use "
                    b"negative to start from the end of the list",
                )
                return False
            search.reverse = number < 0
            search.skipped = (-number if number < 0 else number) - 1
        elif at < call.count and is_word(call.args[at - 1], b"COUNT"):
            if not least_argument(call, at, 0, b"ERR COUNT can't be negative", &number):
                return False
            search.wanted = number
            counted[0] = True
        elif at < call.count and is_word(call.args[at - 1], b"MAXLEN"):
            if not least_argument(call, at, 0, b"ERR MAXLEN can't be negative", &number):
                return False
            search.compared = number
        else:
            reply_syntax_error(call.reply)
            return False
    return True


cdef void run_lpos(Store store, Call* call) noexcept nogil:
    cdef Search search = _search_for(call.args[2], False, 1, False)
    cdef bint counted = False
    cdef int64_t found, i
    if not _lpos_options(call, &search, &counted):
        return
    found = _search(store, call, &search)
    if found < 0:
        reply_status(call.reply, <int>found)
        return
    note_lookup(call, search.length > 0)
    if counted:
        reply_array(call.reply, found)
    elif found == 0:
        reply_null(call.reply)
    for i in range(found):
        reply_integer(call.reply, <int64_t>load_u64(call.scratch.data + 8 * i))
