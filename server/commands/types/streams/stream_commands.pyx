"""The commands on the entries of a stream, and the text form of stream IDs."""

from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.stdlib cimport qsort
from libc.string cimport memchr, memcpy, memmove, memset

from everwrite.crdt.state cimport KIND_STREAM, head_count
from everwrite.keys.deltas cimport delta_end
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.reply_sizes cimport reply_may_outgrow
from everwrite.server.commands.resp.dispatch cimport Call, client_key, note_lookup
from everwrite.server.commands.resp.replies cimport (
    is_word, reply_count, reply_status, reply_syntax_error, reply_wrong_arity,
)
from everwrite.server.commands.resp.resp cimport (
    REPLY_BYTES_MAX, Reply, ReplyFailure, reply_array, reply_bulk, reply_error, reply_header, reply_null, reply_ok,
)
from everwrite.server.commands.resp.values cimport integer_argument, parse_digits, reply_null_array
from everwrite.server.commands.types.streams.stream_deletion cimport REFERENCES_KEPT, references_option, trim_referenced
from everwrite.server.commands.types.streams.stream_idempotence cimport (
    MessageId, message_id, message_lookup, message_record,
)
from everwrite.storage.walk cimport walk_free
from everwrite.types.streams.stream_format cimport (
    StreamId, id_decrement, id_equal, id_increment, id_less, id_max, stream_id,
)
from everwrite.types.streams.streams cimport (
    TRIM_BLOCK, AddOutcome, EntryWalk, IdMode, Summary, Trim, TrimRule, entries_next, entries_open, entries_take,
    op_stream_add, op_stream_delete, op_stream_load, op_stream_trim, stream_delta_begin,
)
from everwrite.util.coding cimport Reader, Slice, buffer_reserve, get_slice, get_varint, reader_of, slice_of
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status, fault_corrupt

cdef enum:
    ID_TEXT_MAX = 41           # of a formatted ID
    ID_ARGUMENT_MAX = 127
    TRIM_LIMIT_DEFAULT = 100 * TRIM_BLOCK
    ADD_RECORD_UNFETCHED = 100  # beside the values of `AddOutcome`


# ---- IDs ----


cdef bint _parse_unsigned(Slice text, uint64_t* value) noexcept nogil:
    cdef size_t start = text.size > 1 and text.data[0] == c'+'
    return parse_digits(slice_of(text.data + start, text.size - start), value) and text.size > 0


cdef bint parse_stream_id(Slice text, uint64_t missing_sequence, bint strict, StreamId* found) noexcept nogil:
    cdef const uint8_t* dash
    cdef size_t before
    if text.size == 0 or text.size > ID_ARGUMENT_MAX:
        return False
    if is_symbol(text, c'-') or is_symbol(text, c'+'):
        found[0] = id_max() if text.data[0] == c'+' else stream_id(0, 0)
        return not strict
    dash = <const uint8_t*>memchr(text.data, c'-', text.size)
    if dash == NULL:
        found.seq = missing_sequence
        return _parse_unsigned(text, &found.ms)
    before = dash - text.data
    return _parse_unsigned(slice_of(text.data, before), &found.ms) and _parse_unsigned(
        slice_of(dash + 1, text.size - before - 1), &found.seq
    )


cdef bint _refuse(Reply* reply, const char* text) noexcept nogil:
    reply_error(reply, text)
    return False


cdef bint id_argument(
    Reply* reply, Slice text, uint64_t missing_sequence, bint strict, StreamId* found
) noexcept nogil:
    return parse_stream_id(text, missing_sequence, strict, found) or _refuse(
        reply, b"ERR Invalid stream ID specified as stream command argument"
    )


cdef uint8_t* _format_backwards(uint8_t* end, uint64_t value) noexcept nogil:
    while True:
        end -= 1
        end[0] = <uint8_t>(c'0' + value % 10)
        value //= 10
        if value == 0:
            return end


cdef Slice _format_id(uint8_t* room, StreamId value) noexcept nogil:
    """`room` has ID_TEXT_MAX bytes."""
    cdef uint8_t* start = _format_backwards(room + ID_TEXT_MAX, value.seq) - 1
    start[0] = c'-'
    start = _format_backwards(start, value.ms)
    return slice_of(start, room + ID_TEXT_MAX - start)


cdef void reply_stream_id(Reply* reply, StreamId value) noexcept nogil:
    cdef uint8_t room[ID_TEXT_MAX]
    reply_bulk(reply, _format_id(room, value))


cdef int _by_id(const void* left, const void* right) noexcept nogil:
    cdef StreamId a = (<const StreamId*>left)[0], b = (<const StreamId*>right)[0]
    return id_less(b, a) - id_less(a, b)


cdef int64_t distinct_ids(Call* call, size_t first, size_t end, size_t* repeats) noexcept nogil:
    cdef size_t i, kept = 0, run = 0
    if buffer_reserve(call.scratch, (end - first + 1) * sizeof(StreamId)) < 0:
        reply_status(call.reply, Status.ERR_MEMORY)
        return -1
    cdef StreamId* ids = <StreamId*>call.scratch.data
    for i in range(end - first):
        if not id_argument(call.reply, call.args[first + i], 0, True, &ids[i]):
            return -1
    qsort(ids, end - first, sizeof(StreamId), _by_id)
    repeats[0] = 0
    for i in range(end - first):
        if kept == 0 or not id_equal(ids[i], ids[kept - 1]):
            ids[kept] = ids[i]
            kept += 1
            run = 0
        run += 1
        repeats[0] = max(repeats[0], run)
    return kept


# ---- XADD and XTRIM ----


cdef struct AppendOptions:
    Trim trim
    int64_t limit              # -1: not given
    int references
    bint create
    Slice producer             # of IDMP or IDMPAUTO, or empty
    Slice message              # of IDMP, or empty


cdef bint _parse_threshold(Call* call, size_t* at, Trim* trim) noexcept nogil:
    """MAXLEN or MINID at `at`, which moves to the option's last word. False: the error was replied."""
    cdef int64_t length
    if trim.rule != TrimRule.TRIM_NONE:
        return _refuse(call.reply, b"ERR syntax error, MAXLEN and MINID options at the same time are not compatible")
    trim.rule = TrimRule.TRIM_MAX_LENGTH if call.args[at[0]].size == 6 else TrimRule.TRIM_MIN_ID
    at[0] += 1
    if at[0] + 1 < call.count and (is_symbol(call.args[at[0]], c'~') or is_symbol(call.args[at[0]], c'=')):
        trim.approximate = call.args[at[0]].data[0] == c'~'
        at[0] += 1
    if trim.rule == TrimRule.TRIM_MIN_ID:
        return id_argument(call.reply, call.args[at[0]], 0, True, &trim.min_id)
    if not integer_argument(call.reply, call.args[at[0]], &length):
        return False
    trim.max_length = length
    return length >= 0 or _refuse(call.reply, b"ERR The MAXLEN argument must be >= 0.")


cdef bint _parse_producer(Call* call, size_t* at, AppendOptions* options) noexcept nogil:
    """IDMP or IDMPAUTO at `at`, which moves to the option's last word. False: the error was replied."""
    cdef bint named = is_word(call.args[at[0]], b"IDMP")
    if options.producer.size:
        return _refuse(call.reply, b"ERR syntax error, IDMP/IDMPAUTO specified multiple times")
    options.producer = call.args[at[0] + 1]
    at[0] += 1 + named
    if not named:
        return options.producer.size > 0 or _refuse(
            call.reply, b"ERR syntax error, IDMPAUTO requires a non-empty producer ID"
        )
    if options.producer.size == 0:
        return _refuse(call.reply, b"ERR syntax error, IDMP requires a non-empty producer ID")
    options.message = call.args[at[0]]
    return options.message.size > 0 or _refuse(call.reply, b"ERR syntax error, IDMP requires a non-empty idempotent ID")


cdef size_t _parse_options(Call* call, AppendOptions* options, bint adds) noexcept nogil:
    """The position after the options, or 0 if an error was replied. `adds` is False for XTRIM."""
    cdef size_t more, at = 2
    cdef Slice word
    memset(options, 0, sizeof(AppendOptions))
    options.limit, options.create = -1, True
    while at < call.count and call.args[at].size > 1:
        word, more = call.args[at], call.count - at - 1
        if more and (is_word(word, b"MAXLEN") or is_word(word, b"MINID")):
            if not _parse_threshold(call, &at, &options.trim):
                return 0
        elif more and is_word(word, b"LIMIT"):
            at += 1
            if not integer_argument(call.reply, call.args[at], &options.limit):
                return 0
            if options.limit < 0:
                return _refuse(call.reply, b"ERR The LIMIT argument must be >= 0.")
        elif not options.references and references_option(word):
            options.references = references_option(word)
        elif adds and is_word(word, b"NOMKSTREAM"):
            options.create = False
        elif adds and ((more > 1 and is_word(word, b"IDMP")) or (more and is_word(word, b"IDMPAUTO"))):
            if not _parse_producer(call, &at, options):
                return 0
        else:
            break
        at += 1
    return at


cdef bint _set_limit(Reply* reply, Trim* trim, int64_t limit, bint needs_rule) noexcept nogil:
    """`limit` is -1 if the option was not given. False: the error was replied."""
    if limit > 0 and trim.rule == TrimRule.TRIM_NONE:
        return _refuse(reply, b"ERR syntax error, LIMIT cannot be used without specifying a trimming strategy")
    if needs_rule and trim.rule == TrimRule.TRIM_NONE:
        return _refuse(reply, b"ERR syntax error, XTRIM must be called with a trimming strategy")
    if limit >= 0 and not trim.approximate:
        return _refuse(reply, b"ERR syntax error, LIMIT cannot be used without the special ~ option")
    if trim.approximate:
        trim.limit = limit if limit >= 0 else <int64_t>TRIM_LIMIT_DEFAULT
    return True


cdef int _parse_new_id(Reply* reply, Slice text, StreamId* entry) noexcept nogil:
    """An `IdMode`, or -1 if an error was replied."""
    cdef size_t size = text.size
    if is_symbol(text, c'*'):
        return IdMode.ID_GENERATE
    if size > 2 and text.data[size - 1] == c'*' and text.data[size - 2] == c'-':
        if _parse_unsigned(slice_of(text.data, size - 2), &entry.ms):
            return IdMode.ID_GENERATE_SEQUENCE
    return IdMode.ID_EXPLICIT if id_argument(reply, text, 0, True, entry) else -1


cdef uint64_t _stream_length(Store store, Slice key) noexcept nogil:
    cdef Summary summary
    return summary.length if op_stream_load(store.keyspace, key, &summary) > 0 else 0


cdef void _notify_trimmed(Call* call) noexcept with gil:
    (<object>call.host).pubsub.notify("t", "xtrim", (<const char*>call.args[1].data)[: call.args[1].size])


cdef bint _is_record_current(Call* call) noexcept with gil:
    """Whether `message_lookup`, which leaves the record's name in `call.scratch`, has seen what a quorum has."""
    return (<object>call.host).frontend.use_undeclared((<const char*>call.scratch.data)[: call.scratch.size])


cdef int _append_entry(
    Store store, Call* call, const AppendOptions* options, size_t at, int mode, StreamId* entry
) noexcept nogil:
    """Add the fields from args[at] on, unless that repeats a message, and trim. An `AddOutcome` or an error."""
    cdef MessageId message
    cdef Trim plain = options.trim
    cdef int64_t removed
    cdef int status = Status.OK
    if options.producer.size:
        message = message_id(options.producer, options.message, call.args + at, call.count - at)
        status = message_lookup(store.keyspace, call, &message, at, entry)
        if status:
            return min(status, 0) or AddOutcome.ADD_DONE
        if call.leased and call.host != NULL and not _is_record_current(call):
            return ADD_RECORD_UNFETCHED
    cdef bint notifies = plain.rule != TrimRule.TRIM_NONE and call.observe != NULL and call.host != NULL
    cdef uint64_t before = _stream_length(store, call.args[1]) if notifies else 0
    if options.references > REFERENCES_KEPT:
        plain.rule = TrimRule.TRIM_NONE
    cdef int outcome = op_stream_add(
        store.keyspace, call.args[1], entry, mode, call.args + at, call.count - at, options.create, &plain
    )
    if outcome != AddOutcome.ADD_DONE:
        return outcome
    if options.producer.size:
        status = message_record(store.keyspace, call, &message, entry[0])
    if plain.rule != options.trim.rule:
        status = status or trim_referenced(store.keyspace, call, &options.trim, options.references, &removed)
    call.aborted = status < 0
    if notifies and status == Status.OK and _stream_length(store, call.args[1]) <= before:
        _notify_trimmed(call)
    return status or outcome


cdef void run_xadd(Store store, Call* call) noexcept nogil:
    cdef AppendOptions options
    cdef StreamId entry = stream_id(0, 0)
    cdef int status
    cdef size_t at = _parse_options(call, &options, True)
    if at == 0:
        return
    cdef int mode = _parse_new_id(call.reply, call.args[at], &entry) if at < call.count else IdMode.ID_GENERATE
    if mode < 0 or not _set_limit(call.reply, &options.trim, options.limit, False):
        return
    if options.producer.size and mode != IdMode.ID_GENERATE:
        reply_error(call.reply, b"ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs")
        return
    at += 1
    if at + 2 > call.count or (call.count - at) % 2:
        reply_wrong_arity(call.reply, b"xadd")
        return
    if mode == IdMode.ID_EXPLICIT and id_equal(entry, stream_id(0, 0)):
        reply_error(call.reply, b"ERR The ID specified in XADD must be greater than 0-0")
        return
    status = _append_entry(store, call, &options, at, mode, &entry)
    if status == AddOutcome.ADD_DONE:
        reply_stream_id(call.reply, entry)
    elif status == AddOutcome.ADD_NO_STREAM:
        reply_null(call.reply)
    elif status == AddOutcome.ADD_ID_TOO_SMALL:
        reply_error(call.reply, b"ERR The ID specified in XADD is equal or smaller than the target stream top item")
    elif status == AddOutcome.ADD_IDS_EXHAUSTED:
        reply_error(call.reply, b"ERR The stream has exhausted the last possible ID, unable to add more items")
    elif status == ADD_RECORD_UNFETCHED:
        call.aborted = True
        reply_error(call.reply, b"TRYAGAIN the leader is catching up and could not check whether the message is a "
                    b"duplicate; nothing was done")
    else:
        reply_status(call.reply, status)


cdef void run_xtrim(Store store, Call* call) noexcept nogil:
    cdef AppendOptions options
    cdef int64_t removed = 0
    cdef int status
    cdef size_t at = _parse_options(call, &options, False)
    if 0 < at < call.count:
        reply_syntax_error(call.reply)
    elif at and _set_limit(call.reply, &options.trim, options.limit, True):
        if options.references > REFERENCES_KEPT:
            status = trim_referenced(store.keyspace, call, &options.trim, options.references, &removed)
        else:
            status = op_stream_trim(store.keyspace, call.args[1], &options.trim, &removed)
        reply_count(call.reply, status, removed)


# ---- XDEL and XSETID ----


cdef void run_xdel(Store store, Call* call) noexcept nogil:
    cdef size_t repeats
    cdef int64_t count, removed = 0
    cdef int status = store.keyspace.begin_as(call.args[1], KIND_STREAM)
    if status > 0:
        count = distinct_ids(call, 2, call.count, &repeats)
        if count < 0:
            return
        status = op_stream_delete(store.keyspace, call.args[1], <StreamId*>call.scratch.data, count, &removed)
    reply_count(call.reply, status, removed)


cdef struct Counters:
    # The arguments of XSETID.
    StreamId last
    int64_t added              # -1: keep it
    StreamId max_deleted       # 0-0: keep it


cdef bint _parse_counters(Call* call, Counters* given) noexcept nogil:
    cdef size_t at
    given.added, given.max_deleted = -1, stream_id(0, 0)
    if not id_argument(call.reply, call.args[2], 0, True, &given.last):
        return False
    for at in range(3, call.count, 2):
        if at + 1 < call.count and is_word(call.args[at], b"ENTRIESADDED"):
            if not integer_argument(call.reply, call.args[at + 1], &given.added):
                return False
            if given.added < 0:
                return _refuse(call.reply, b"ERR entries_added must be positive")
        elif at + 1 < call.count and is_word(call.args[at], b"MAXDELETEDID"):
            if not id_argument(call.reply, call.args[at + 1], 0, True, &given.max_deleted):
                return False
            if id_less(given.last, given.max_deleted):
                return _refuse(
                    call.reply, b"ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id"
                )
        else:
            return _refuse(call.reply, b"ERR syntax error")
    return True


cdef int _set_counters(Keyspace keys, Summary* summary, const Counters* given) noexcept nogil:
    # The ID may be lower than what other origins have recorded.
    summary.last, summary.consolidate = given.last, True
    if not id_equal(given.max_deleted, stream_id(0, 0)):
        summary.max_deleted = given.max_deleted
    if given.added >= 0:
        summary.offset += <uint64_t>given.added - summary.added
        summary.offset_version += 1
    return stream_delta_begin(keys, summary) or delta_end(keys)


cdef void run_xsetid(Store store, Call* call) noexcept nogil:
    cdef Counters given
    cdef Summary summary
    cdef StreamId top = stream_id(0, 0)
    if not _parse_counters(call, &given):
        return
    cdef int found = op_stream_load(store.keyspace, call.args[1], &summary)
    cdef int status = _last_entry_id(store.keyspace, &top) if found > 0 else found
    if status < 0:
        reply_status(call.reply, status)
    elif not found:
        reply_error(call.reply, b"ERR no such key")
    elif id_less(given.last, summary.max_deleted):
        reply_error(call.reply, b"ERR The ID specified in XSETID is smaller than current max_deleted_entry_id")
    elif id_less(given.last, top):
        reply_error(call.reply, b"ERR The ID specified in XSETID is smaller than the target stream top item")
    elif given.added >= 0 and <uint64_t>given.added < summary.length:
        reply_error(call.reply, b"ERR The entries_added specified in XSETID is smaller than the target stream length")
    else:
        status = _set_counters(store.keyspace, &summary, &given)
        if status < 0:
            reply_status(call.reply, status)
        else:
            reply_ok(call.reply)


# ---- reading ----


cdef void run_xlen(Store store, Call* call) noexcept nogil:
    cdef Summary summary
    cdef int status = op_stream_load(store.keyspace, call.args[1], &summary)
    if status >= 0:
        note_lookup(call, status)
    reply_count(call.reply, status, summary.length)


cdef void move_to_front(Reply* reply, size_t at, size_t end) noexcept nogil:
    cdef uint8_t header[64]
    cdef size_t size = reply.out.size - end
    memcpy(header, reply.out.data + end, size)
    memmove(reply.out.data + at + size, reply.out.data + at, end - at)
    memcpy(reply.out.data + at, header, size)


cdef void insert_header(Reply* reply, size_t at, char type_byte, int64_t count) noexcept nogil:
    cdef size_t end = reply.out.size
    reply_header(reply, type_byte, count)
    move_to_front(reply, at, end)


cdef int reply_entry(Reply* reply, StreamId entry, Slice body) noexcept nogil:
    cdef Reader r = reader_of(body)
    cdef uint64_t left = get_varint(&r)
    reply_array(reply, 2)
    reply_stream_id(reply, entry)
    reply_array(reply, left)
    while left and not r.failed:
        reply_bulk(reply, get_slice(&r))
        left -= 1
    return fault_corrupt(b"key state", 0, b"an entry of a stream cannot be decoded") if r.failed else Status.OK


cdef size_t _entry_range_bytes(
    Keyspace keys, StreamId low, StreamId high, uint64_t count, bint reverse, size_t room
) noexcept nogil:
    """A lower bound of the reply to a range of the loaded stream. Counting stops beyond `room`."""
    cdef EntryWalk walk
    cdef size_t total = 0
    if entries_open(keys, &walk, low, high, count, reverse) >= 0:
        while total <= room and entries_next(keys, &walk) > 0:
            total += walk.body.size
            entries_take(&walk)
    walk_free(&walk.walk, keys.lsm)
    return total


cdef int64_t reply_entry_range(
    Keyspace keys, Reply* reply, StreamId low, StreamId high, uint64_t count, bint reverse
) noexcept nogil:
    cdef StreamId last
    return _reply_entries_until(keys, reply, low, high, count, reverse, &last)


cdef int64_t _reply_entries_until(
    Keyspace keys, Reply* reply, StreamId low, StreamId high, uint64_t count, bint reverse, StreamId* last
) noexcept nogil:
    cdef EntryWalk walk
    cdef size_t start = reply.out.size
    cdef int64_t sent = 0
    cdef uint64_t most = min(count, head_count(&keys.head, KIND_STREAM))
    cdef bint measured = False
    cdef int status = entries_open(keys, &walk, low, high, count, reverse)
    while status >= 0 and not reply.failed:
        status = entries_next(keys, &walk)
        if status <= 0:
            break
        status = reply_entry(reply, walk.id, walk.body)
        last[0] = walk.id
        entries_take(&walk)
        sent += 1
        if not measured and reply_may_outgrow(reply, start, sent, most):
            measured = True
            if _entry_range_bytes(keys, low, high, count, reverse, reply.limit - start) > reply.limit - start:
                reply.failed = ReplyFailure.REPLY_TOO_LARGE
    walk_free(&walk.walk, keys.lsm)
    insert_header(reply, start, c'*', sent)
    return status if status < 0 else sent


cdef bint start_argument(Reply* reply, Slice start, StreamId* low) noexcept nogil:
    cdef bint after = start.size > 1 and start.data[0] == c'('
    if not id_argument(reply, slice_of(start.data + after, start.size - after), 0, after, low):
        return False
    return not after or id_increment(low) or _refuse(reply, b"ERR invalid start ID for the interval")


cdef bint interval_arguments(Reply* reply, Slice start, Slice end, StreamId* low, StreamId* high) noexcept nogil:
    cdef bint before = end.size > 1 and end.data[0] == c'('
    if not start_argument(reply, start, low):
        return False
    if not id_argument(reply, slice_of(end.data + before, end.size - before), UINT64_MAX, before, high):
        return False
    return not before or id_decrement(high) or _refuse(reply, b"ERR invalid end ID for the interval")


cdef void _run_range(Store store, Call* call, bint reverse) noexcept nogil:
    cdef StreamId low
    cdef StreamId high
    cdef int64_t count = INT64_MAX
    cdef size_t mark = call.reply.out.size
    cdef size_t at = 4
    if not interval_arguments(call.reply, call.args[2 + reverse], call.args[3 - reverse], &low, &high):
        return
    while at < call.count:
        if at + 1 == call.count or not is_word(call.args[at], b"COUNT"):
            reply_syntax_error(call.reply)
            return
        if not integer_argument(call.reply, call.args[at + 1], &count):
            return
        at += 2
    cdef int64_t status = store.keyspace.begin_as(call.args[1], KIND_STREAM)
    if status >= 0:
        note_lookup(call, status > 0)
    if status == 0:
        reply_array(call.reply, 0)
    elif status > 0 and count <= 0:
        reply_null_array(call.reply)
    elif status > 0:
        status = reply_entry_range(store.keyspace, call.reply, low, high, count, reverse)
    if status < 0:
        call.reply.out.size = mark
        reply_status(call.reply, <int>status)


cdef void run_xrange(Store store, Call* call) noexcept nogil:
    _run_range(store, call, False)


cdef void run_xrevrange(Store store, Call* call) noexcept nogil:
    _run_range(store, call, True)


# ---- XREAD ----


cdef struct Read:
    int64_t count              # 0: no limit
    int64_t block_ms           # -1: do not block
    size_t first_key           # position in the arguments
    size_t streams
    StreamId* after            # by stream; in the call's scratch buffer


cdef bint block_argument(Keyspace keys, Reply* reply, Slice text, int64_t* block_ms) noexcept nogil:
    if not parse_integer(text, block_ms):
        return _refuse(reply, b"ERR timeout is not an integer or out of range")
    if block_ms[0] < 0:
        return _refuse(reply, b"ERR timeout is negative")
    return block_ms[0] <= INT64_MAX - keys.clock.now_ms() or _refuse(reply, b"ERR timeout is out of range")


cdef bint _parse_read(Store store, Call* call, Read* read) noexcept nogil:
    cdef size_t at = 1
    cdef size_t more
    read.count = 0
    read.block_ms = -1
    while at < call.count:
        more = call.count - at - 1
        if more and is_word(call.args[at], b"BLOCK"):
            if not block_argument(store.keyspace, call.reply, call.args[at + 1], &read.block_ms):
                return False
        elif more and is_word(call.args[at], b"COUNT"):
            if not integer_argument(call.reply, call.args[at + 1], &read.count):
                return False
        elif more and is_word(call.args[at], b"STREAMS"):
            read.first_key = at + 1
            read.streams = more // 2
            return more % 2 == 0 or _refuse(
                call.reply,
                b"ERR Unbalanced 'xread' list of streams: for each stream key an ID or '$' must be specified.",
            )
        elif more >= 2 and is_word(call.args[at], b"GROUP"):
            return _refuse(
                call.reply, b"ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead."
            )
        elif more and is_word(call.args[at], b"CLAIM"):
            return _refuse(
                call.reply, b"ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead."
            )
        elif is_word(call.args[at], b"NOACK"):
            return _refuse(
                call.reply, b"ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead."
            )
        else:
            break
        at += 2
    reply_syntax_error(call.reply)
    return False


cdef int _last_entry_id(Keyspace keys, StreamId* found) noexcept nogil:
    """Set `found` to the ID of the loaded stream's last entry: 1, 0 if it has none, or an error."""
    cdef EntryWalk walk
    cdef int status = entries_open(keys, &walk, stream_id(0, 0), id_max(), 1, True)
    if status >= 0:
        status = entries_next(keys, &walk)
    walk_free(&walk.walk, keys.lsm)
    if status > 0:
        found[0] = walk.id
    return status


cdef bint _resolve_ids(Store store, Call* call, Read* read) noexcept nogil:
    """Check the keys' types, and find the ID after which to read each. False: the error was replied."""
    cdef Summary summary
    cdef Slice text
    cdef size_t i
    cdef int status = buffer_reserve(call.scratch, read.streams * sizeof(StreamId))
    read.after = <StreamId*>call.scratch.data
    for i in range(read.streams):
        text = call.args[read.first_key + read.streams + i]
        if status >= 0:
            status = op_stream_load(store.keyspace, call.args[read.first_key + i], &summary)
        if status < 0:
            break
        note_lookup(call, status)
        read.after[i] = summary.last
        if is_symbol(text, c'+'):
            status = _last_entry_id(store.keyspace, &read.after[i]) if summary.length else 0
            if status > 0:
                id_decrement(&read.after[i])
        elif is_symbol(text, c'>'):
            return _refuse(
                call.reply,
                b"ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> "
                b"option.",
            )
        elif not is_symbol(text, c'$') and not id_argument(call.reply, text, 0, True, &read.after[i]):
            return False
    if status < 0:
        reply_status(call.reply, status)
    return status >= 0


cdef int64_t _reply_stream(Store store, Call* call, Slice key, StreamId after, int64_t count) noexcept nogil:
    """Reply with a key and its entries after an ID, if there are any. Returns how many, or an error."""
    cdef size_t mark = call.reply.out.size
    cdef Summary summary
    cdef int64_t sent = op_stream_load(store.keyspace, key, &summary)
    if sent <= 0 or not id_less(after, summary.last):
        return min(sent, 0)
    id_increment(&after)
    if call.reply.protocol == 2:
        reply_array(call.reply, 2)
    reply_bulk(call.reply, client_key(call, key))
    count = count if count > 0 else INT64_MAX
    sent = _reply_entries_until(store.keyspace, call.reply, after, id_max(), count, False, &after)
    if sent == 0:
        call.reply.out.size = mark
    return sent


cdef void _block_on_streams(Call* call, const Read* read) noexcept nogil:
    """Wait for entries after the IDs that `$` and `+` stand for now."""
    cdef Reply retry
    cdef size_t first_id = read.first_key + read.streams
    cdef size_t i
    retry.out = call.retry
    retry.protocol = 2
    retry.failed = 0
    retry.limit = REPLY_BYTES_MAX
    call.retry.size = 0
    reply_array(&retry, call.count)
    for i in range(first_id):
        reply_bulk(&retry, client_key(call, call.args[i]) if i >= read.first_key else call.args[i])
    for i in range(read.streams):
        reply_stream_id(&retry, read.after[i])
    call.reply.failed = call.reply.failed or retry.failed
    call.blocks = not retry.failed
    call.block_ms = read.block_ms


cdef void run_xread(Store store, Call* call) noexcept nogil:
    cdef Read read
    cdef size_t mark = call.reply.out.size
    cdef int64_t served = 0
    cdef int64_t sent
    cdef size_t i
    if not _parse_read(store, call, &read) or not _resolve_ids(store, call, &read):
        return
    for i in range(read.streams):
        sent = _reply_stream(store, call, call.args[read.first_key + i], read.after[i], read.count)
        if sent < 0:
            call.reply.out.size = mark
            reply_status(call.reply, <int>sent)
            return
        served += sent > 0
    if served:
        insert_header(call.reply, mark, c'%' if call.reply.protocol == 3 else c'*', served)
        return
    reply_null_array(call.reply)
    if read.block_ms >= 0 and call.retry != NULL:
        _block_on_streams(call, &read)
