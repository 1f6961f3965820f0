"""Commands on sets and hashes: arguments in, store operations, replies in Redis's shapes."""

from libc.stdint cimport INT64_MAX, SIZE_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memcmp

from everwrite.crdt.scores cimport element_score
from everwrite.crdt.state cimport Kind
from everwrite.keys.collections cimport (
    op_cardinality, op_map_get, op_map_increment, op_map_set, op_remove_elements, op_set_add, op_set_contains,
)
from everwrite.keys.scans cimport Elements, elements_close, elements_next, elements_open, elements_open_from
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.noop_writes cimport NoopProbe, noop_probe, noop_record
from everwrite.server.commands.handlers.reply_sizes cimport BULK_BYTES_MIN, measure_reply, reply_fits, reply_may_outgrow
from everwrite.server.commands.resp.counts cimport count_argument, least_argument
from everwrite.server.commands.resp.cursors cimport cursors_add, cursors_expired, cursors_find
from everwrite.server.commands.resp.dispatch cimport Call, note_lookup, reply_value
from everwrite.server.commands.resp.glob cimport glob_literal_prefix, glob_match, pattern_argument
from everwrite.server.commands.resp.replies cimport (
    is_word, reply_count, reply_not_integer, reply_status, reply_syntax_error, reply_wrong_arity,
)
from everwrite.server.commands.resp.resp cimport (
    Reply, reply_array, reply_bulk, reply_error, reply_integer, reply_map, reply_null, reply_ok, reply_raw, reply_set,
)
from everwrite.server.commands.resp.values cimport integer_argument, parse_digits, reply_double
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, load_u64, put_bytes, put_u64, slice_compare,
    slice_equal, slice_of,
)
from everwrite.util.decimals cimport parse_integer, write_decimal
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status

cdef enum:
    DRAWS_MAX = 1 << 22         # of a negative count, which the size of the collection does not bound
    SCANNED_AT_ONCE = 128       # a collection up to this size is one page, whatever COUNT says, as in Redis
    PAGE_VISITS_MAX = 100000
    PAGE_BYTES_MAX = 1 << 20
    PAGE_STEPS_MAX = 1 << 23


cdef void run_sadd(Store store, Call* call) noexcept nogil:
    cdef int64_t added = 0
    cdef NoopProbe probe = noop_probe(store.keyspace, call, call.args[1])
    cdef int status = op_set_add(store.keyspace, call.args[1], call.args + 2, call.count - 2, &added)
    if status >= 0 and added == 0:
        noop_record(store.keyspace, &probe)
    reply_count(call.reply, status, added)


cdef void run_srem(Store store, Call* call) noexcept nogil:
    cdef int64_t removed = 0
    cdef int status = op_remove_elements(
        store.keyspace, call.args[1], Kind.KIND_SET, call.args + 2, call.count - 2, &removed
    )
    reply_count(call.reply, status, removed)


cdef void _reply_elements(Store store, Call* call, int kind, bint names, bint values) noexcept nogil:
    """SMEMBERS, HGETALL, HKEYS and HVALS: the count first, then every element as it stands under the same lock."""
    cdef Elements* it = NULL
    cdef Slice name, value
    cdef int64_t count = 0, sent = 0
    cdef bint measured = False
    cdef size_t mark = call.reply.out.size
    cdef int status = op_cardinality(store.keyspace, call.args[1], kind, &count)
    if status >= 0:
        status = elements_open(store.keyspace, call.args[1], kind, &it)
    if status < 0:
        reply_status(call.reply, status)
        return
    note_lookup(call, status > 0)
    if kind == Kind.KIND_SET:
        reply_set(call.reply, count if status else 0)
    elif names and values:
        reply_map(call.reply, count if status else 0)
    else:
        reply_array(call.reply, count if status else 0)
    if status == 0:
        return
    while not call.reply.failed:
        status = elements_next(store.keyspace, it, &name, &value)
        if status <= 0:
            break
        if names:
            reply_bulk(call.reply, name)
        if values:
            reply_bulk(call.reply, value)
        sent += 1
        measured = measured or measure_reply(store, call, mark, sent, count)
    elements_close(store.keyspace, it)
    if call.reply.failed:
        return
    if status < 0 or sent != count:
        # A reply that doesn't hold what its head announced would put the connection out of step for good.
        call.reply.out.size = mark
        if status < 0:
            reply_status(call.reply, status)
        else:
            reply_error(call.reply, b"ERR internal error: the number of elements contradicts the elements")


cdef void run_smembers(Store store, Call* call) noexcept nogil:
    _reply_elements(store, call, Kind.KIND_SET, True, False)


cdef void run_sismember(Store store, Call* call) noexcept nogil:
    cdef int found = op_set_contains(store.keyspace, call.args[1], call.args[2])
    if found >= 0:
        note_lookup(call, found)
    reply_count(call.reply, found, found)


cdef void run_smismember(Store store, Call* call) noexcept nogil:
    cdef size_t i, mark = call.reply.out.size
    cdef int found
    reply_array(call.reply, <int64_t>call.count - 2)
    for i in range(2, call.count):
        found = op_set_contains(store.keyspace, call.args[1], call.args[i])
        if found < 0:
            call.reply.out.size = mark
            reply_status(call.reply, found)
            return
        reply_integer(call.reply, found)
    note_lookup(call, not store.keyspace.absent)


cdef void run_smove(Store store, Call* call) noexcept nogil:
    cdef NoopProbe probe
    cdef int64_t count = 0
    cdef int status = op_cardinality(store.keyspace, call.args[1], Kind.KIND_SET, &count)
    cdef int found = 0
    if count:
        status = op_cardinality(store.keyspace, call.args[2], Kind.KIND_SET, &count)
        if status >= 0:
            status = found = op_set_contains(store.keyspace, call.args[1], call.args[3])
    if found > 0 and not slice_equal(call.args[1], call.args[2]):
        status = op_remove_elements(store.keyspace, call.args[1], Kind.KIND_SET, call.args + 3, 1, &count)
        if status >= 0:
            probe = noop_probe(store.keyspace, call, call.args[2])
            status = op_set_add(store.keyspace, call.args[2], call.args + 3, 1, &count)
            if status >= 0 and count == 0:
                noop_record(store.keyspace, &probe)
            call.aborted = status < 0
    reply_count(call.reply, status, found)


cdef void count_elements(Store store, Call* call, int kind) noexcept nogil:
    cdef int64_t count = 0
    cdef int status = op_cardinality(store.keyspace, call.args[1], kind, &count)
    if status >= 0:
        note_lookup(call, count > 0)
    reply_count(call.reply, status, count)


cdef void run_scard(Store store, Call* call) noexcept nogil:
    count_elements(store, call, Kind.KIND_SET)


cdef int _set_fields(Store store, Call* call, const char* name, int64_t* added) noexcept nogil:
    """HSET and HMSET. False: the error was replied."""
    cdef int status = Status.OK
    cdef const Slice* pairs = call.args + 2
    cdef size_t at = call.count
    if call.count % 2:
        reply_wrong_arity(call.reply, name)
        return False
    if call.count > 4:
        # One change is one dot, and of two values of a field under one dot the store keeps the first;
        # of a field named twice Redis keeps the last: so the pairs go in from the end.
        while at > 2 and status == Status.OK:
            at -= 2
            status = put_bytes(call.scratch, &call.args[at], 2 * sizeof(Slice))
        pairs = <const Slice*>call.scratch.data
    if status < 0:
        reply_status(call.reply, Status.ERR_MEMORY)
        return False
    status = op_map_set(store.keyspace, call.args[1], pairs, (call.count - 2) // 2, added)
    if status < 0:
        reply_status(call.reply, status)
        return False
    return True


cdef void run_hset(Store store, Call* call) noexcept nogil:
    cdef int64_t added = 0
    if _set_fields(store, call, b"hset", &added):
        reply_integer(call.reply, added)


cdef void run_hmset(Store store, Call* call) noexcept nogil:
    cdef int64_t added = 0
    if _set_fields(store, call, b"hmset", &added):
        reply_ok(call.reply)


cdef void run_hsetnx(Store store, Call* call) noexcept nogil:
    cdef Slice value
    cdef int64_t added = 0
    cdef int status = op_map_get(store.keyspace, call.args[1], call.args[2], &value)
    cdef bint absent = status == 0
    if absent:
        status = op_map_set(store.keyspace, call.args[1], call.args + 2, 1, &added)
    reply_count(call.reply, status, absent)


cdef void run_hstrlen(Store store, Call* call) noexcept nogil:
    cdef Slice value
    cdef int found = op_map_get(store.keyspace, call.args[1], call.args[2], &value)
    if found >= 0:
        note_lookup(call, found)
    reply_count(call.reply, found, value.size if found > 0 else 0)


cdef void run_hget(Store store, Call* call) noexcept nogil:
    cdef Slice value
    cdef int found = op_map_get(store.keyspace, call.args[1], call.args[2], &value)
    reply_value(call, found, value)


cdef void run_hmget(Store store, Call* call) noexcept nogil:
    cdef size_t i
    cdef size_t mark = call.reply.out.size
    cdef Slice value
    cdef int found
    cdef bint measured = False
    reply_array(call.reply, <int64_t>call.count - 2)
    for i in range(2, call.count):
        found = op_map_get(store.keyspace, call.args[1], call.args[i], &value)
        if found < 0:
            call.reply.out.size = mark
            reply_status(call.reply, found)
            return
        reply_value(call, found, value)
        measured = measured or measure_reply(store, call, mark, i - 1, call.count - 2)
        if call.reply.failed:
            return


cdef void run_hgetall(Store store, Call* call) noexcept nogil:
    _reply_elements(store, call, Kind.KIND_MAP, True, True)


cdef void run_hkeys(Store store, Call* call) noexcept nogil:
    _reply_elements(store, call, Kind.KIND_MAP, True, False)


cdef void run_hvals(Store store, Call* call) noexcept nogil:
    _reply_elements(store, call, Kind.KIND_MAP, False, True)


cdef void run_hexists(Store store, Call* call) noexcept nogil:
    cdef Slice value
    cdef int found = op_map_get(store.keyspace, call.args[1], call.args[2], &value)
    if found >= 0:
        note_lookup(call, found)
    reply_count(call.reply, found, found)


cdef void run_hlen(Store store, Call* call) noexcept nogil:
    count_elements(store, call, Kind.KIND_MAP)


cdef void run_hincrby(Store store, Call* call) noexcept nogil:
    cdef int64_t amount = 0, result = 0
    cdef int status
    if not parse_integer(call.args[3], &amount):
        reply_not_integer(call.reply)
        return
    status = op_map_increment(store.keyspace, call.args[1], call.args[2], amount, &result)
    if status == Status.ERR_NOT_INTEGER:
        reply_error(call.reply, b"ERR hash value is not an integer")
    else:
        reply_count(call.reply, status, result)


# ---- random elements ----


cdef void run_spop(Store store, Call* call) noexcept nogil:
    cdef size_t mark = call.reply.out.size
    cdef int64_t wanted = 1, found, i
    cdef int status
    if call.count > 3:
        reply_syntax_error(call.reply)
        return
    if call.count == 3 and not least_argument(call, 2, 0, b"ERR value is out of range, must be positive", &wanted):
        return
    found = store.sampler.draw(call.args[1], Kind.KIND_SET, wanted)
    status = <int>min(found, 0)
    if call.count == 3:
        reply_set(call.reply, found)
    elif found == 0:
        reply_null(call.reply)
    for i in range(found):
        reply_bulk(call.reply, store.sampler.names[i])
    # Members that do not fit into the reply must stay.
    if found > 0 and not call.reply.failed:
        status = op_remove_elements(store.keyspace, call.args[1], Kind.KIND_SET, store.sampler.names, found, &wanted)
    if status < 0:
        call.reply.out.size = mark
        reply_status(call.reply, status)


cdef int _reply_pair(Store store, Call* call, int kind, Slice name) noexcept nogil:
    """Reply with an element of the loaded key and its value or score."""
    cdef Slice value = slice_of(NULL, 0)
    cdef int status
    if call.reply.protocol == 3:
        reply_array(call.reply, 2)
    reply_bulk(call.reply, name)
    if kind == Kind.KIND_MAP:
        status = op_map_get(store.keyspace, call.args[1], name, &value)
        reply_bulk(call.reply, value)
    else:
        status = store.keyspace.load_element(kind, name)
        reply_double(call.reply, element_score(&store.keyspace.element) if status > 0 else 0)
    return status


cdef bint _random_arguments(Call* call, int kind, int64_t* count, bint* paired) noexcept nogil:
    cdef const char* option = b"WITHSCORES"
    if kind == Kind.KIND_MAP:
        option = b"WITHVALUES"
    if kind == Kind.KIND_SET and call.count > 3:
        reply_syntax_error(call.reply)
        return False
    if call.count > 2 and not count_argument(call, 2, count):
        return False
    paired[0] = call.count == 4 and is_word(call.args[3], option)
    if call.count > 3 and not paired[0]:
        reply_syntax_error(call.reply)
        return False
    if count[0] < -DRAWS_MAX or (paired[0] and count[0] > INT64_MAX // 2):
        reply_error(call.reply, b"ERR value is out of range")
        return False
    return True


cdef size_t _least_draw_bytes(Store store, Call* call, int64_t found, bint with_values) noexcept nogil:
    """The size of the smallest of the sampler's elements in a reply."""
    cdef Slice value = slice_of(NULL, 0)
    cdef size_t least = SIZE_MAX
    cdef int64_t i
    for i in range(found):
        if with_values and op_map_get(store.keyspace, call.args[1], store.sampler.names[i], &value) <= 0:
            value.size = 0
        least = min(least, store.sampler.names[i].size + value.size + BULK_BYTES_MIN)
    return least


cdef void random_elements(Store store, Call* call, int kind) noexcept nogil:
    cdef size_t mark = call.reply.out.size
    cdef int64_t count = 1, size = 0, found = 0, used = 0, chosen, i
    cdef bint paired = False, measured = False, repeats
    cdef int status
    if not _random_arguments(call, kind, &count, &paired):
        return
    repeats = count < 0
    status = op_cardinality(store.keyspace, call.args[1], kind, &size)
    if status >= 0:
        note_lookup(call, size > 0)
        found = store.sampler.draw(call.args[1], kind, -count if repeats else count)
        status = <int>min(found, 0)
    count = -count if repeats and found > 0 else found
    if call.count > 2:
        reply_array(call.reply, 2 * count if paired and call.reply.protocol == 2 else count)
    elif count == 0:
        reply_null(call.reply)
    for i in range(count):
        # With repetition, a draw hits one of the `used` elements with probability used / size.
        chosen = store.sampler.below(size if used < found else found) if repeats else used
        if chosen >= used:
            chosen = used
            used += 1
        if paired:
            status = _reply_pair(store, call, kind, store.sampler.names[chosen])
        else:
            reply_bulk(call.reply, store.sampler.names[chosen])
        if not measured and reply_may_outgrow(call.reply, mark, i + 1, count):
            measured = True
            reply_fits(
                call.reply, (count - i - 1) * _least_draw_bytes(store, call, found, paired and kind == Kind.KIND_MAP)
            )
        if status < 0 or call.reply.failed:
            break
    if status < 0:
        call.reply.out.size = mark
        reply_status(call.reply, status)


cdef void run_srandmember(Store store, Call* call) noexcept nogil:
    random_elements(store, call, Kind.KIND_SET)


cdef void run_hrandfield(Store store, Call* call) noexcept nogil:
    random_elements(store, call, Kind.KIND_MAP)


# ---- scans ----


cdef struct Scan:
    int kind
    uint64_t cursor
    uint64_t key_hash           # a cursor holds it, and then the name at which the scan goes on
    int64_t count
    Slice pattern
    Slice prefix                # that all matches have
    bint matches_all
    bint values
    int64_t replies


cdef bint _scan_options(Call* call, Scan* scan) noexcept nogil:
    cdef size_t at = 3
    scan.count = 10
    scan.pattern = slice_of(b"*", 1)
    scan.values = scan.kind != Kind.KIND_SET
    while at < call.count:
        if at + 1 < call.count and is_word(call.args[at], b"COUNT"):
            at += 1
            if not integer_argument(call.reply, call.args[at], &scan.count):
                return False
            if scan.count < 1:
                reply_syntax_error(call.reply)
                return False
        elif at + 1 < call.count and is_word(call.args[at], b"MATCH"):
            at += 1
            scan.pattern = call.args[at]
        elif is_word(call.args[at], b"NOSCORES"):
            if scan.kind != Kind.KIND_SORTED_SET:
                reply_error(call.reply, b"ERR NOSCORES option can only be used in ZSCAN")
                return False
            scan.values = False
        elif not is_word(call.args[at], b"NOVALUES"):
            reply_syntax_error(call.reply)
            return False
        elif scan.kind != Kind.KIND_MAP:
            reply_error(call.reply, b"ERR NOVALUES option can only be used in HSCAN")
            return False
        else:
            scan.values = False
        at += 1
    if not pattern_argument(call.reply, scan.pattern):
        return False
    scan.matches_all = slice_equal(scan.pattern, slice_of(b"*", 1))
    scan.prefix = slice_of(scan.pattern.data, glob_literal_prefix(scan.pattern))
    return True


cdef int _scan_page(Store store, Call* call, Scan* scan, Slice start) noexcept nogil:
    """Write the matches of one page to `call.scratch`, and set the cursor of the next."""
    cdef Reply page = Reply(call.scratch, 2, 0, call.reply.limit)
    cdef Elements* it
    cdef Slice name, value
    cdef uint64_t steps = 0, previous = scan.cursor
    cdef int status = elements_open_from(store.keyspace, call.args[1], scan.kind, start, &it)
    scan.cursor = 0
    while status > 0:
        status = elements_next(store.keyspace, it, &name, &value)
        if status <= 0 or name.size < scan.prefix.size or memcmp(name.data, scan.prefix.data, scan.prefix.size):
            break
        if scan.count == 0 or page.out.size > PAGE_BYTES_MAX or steps > PAGE_STEPS_MAX:
            scan.cursor = _add_cursor(call, scan.key_hash, name, previous)
            status = Status.OK if scan.cursor else Status.ERR_MEMORY
            break
        scan.count -= 1
        if scan.matches_all or glob_match(scan.pattern, name, &steps):
            scan.replies += 1 + scan.values
            reply_bulk(&page, name)
            if scan.values and scan.kind == Kind.KIND_SORTED_SET:
                reply_double(&page, element_score(&it.element))
            elif scan.values:
                reply_bulk(&page, value)
    elements_close(store.keyspace, it)
    call.reply.failed = page.failed
    return min(status, 0)


cdef uint64_t _add_cursor(Call* call, uint64_t key_hash, Slice name, uint64_t previous) noexcept nogil:
    cdef uint64_t cursor = 0
    cdef Buffer place
    buffer_init(&place)
    if put_u64(&place, key_hash) == 0 and put_bytes(&place, name.data, name.size) == 0:
        cursor = cursors_add(call.cursors, buffer_slice(&place), previous)
    buffer_free(&place)
    return cursor


cdef void scan_elements(Store store, Call* call, int kind) noexcept nogil:
    cdef Scan scan
    cdef Slice start, place
    cdef uint8_t digits[24]
    cdef int64_t size = 0
    cdef int status
    scan.kind = kind
    scan.key_hash = hash64(call.args[1], kind)
    scan.replies = 0
    if call.args[2].size == 0 or not parse_digits(call.args[2], &scan.cursor):
        reply_error(call.reply, b"ERR invalid cursor")
        return
    status = op_cardinality(store.keyspace, call.args[1], kind, &size)
    if size:
        if not _scan_options(call, &scan):
            return
        scan.count = SCANNED_AT_ONCE if size <= SCANNED_AT_ONCE else min(scan.count, <int64_t>PAGE_VISITS_MAX)
        start = scan.prefix
        if call.depth and scan.cursor:
            store.keyspace.lsm.cache.forbid_restart()   # this drops the cursor before, which a script may have used
        if cursors_find(call.cursors, scan.cursor, &place) and place.size >= 8 and (
            load_u64(place.data) == scan.key_hash
        ):
            place = slice_of(place.data + 8, place.size - 8)
            if slice_compare(place, start) > 0:
                start = place
        # Starting over after a leader change only repeats elements. Without a leader, a client that alternates between
        # nodes would start over for ever, and so would one whose cursors are evicted.
        elif scan.cursor and size > SCANNED_AT_ONCE and (not call.leased or cursors_expired(call.cursors, scan.cursor)):
            reply_error(call.reply, b"ERR unknown cursor: it has expired, or is of another node or key; start the "
                        b"scan again with cursor 0")
            return
        status = _scan_page(store, call, &scan, start)
    if status < 0:
        reply_status(call.reply, status)
        return
    note_lookup(call, size > 0)
    reply_array(call.reply, 2)
    reply_bulk(call.reply, slice_of(digits, write_decimal(digits, <int64_t>scan.cursor if size else 0)))
    reply_array(call.reply, scan.replies)
    reply_raw(call.reply, call.scratch.data, call.scratch.size)


cdef void run_sscan(Store store, Call* call) noexcept nogil:
    scan_elements(store, call, Kind.KIND_SET)


cdef void run_hscan(Store store, Call* call) noexcept nogil:
    scan_elements(store, call, Kind.KIND_MAP)
