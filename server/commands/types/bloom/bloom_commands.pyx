"""Bloom filter commands, with the replies and error texts of RedisBloom 2.8."""

from libc.stdint cimport int64_t, uint8_t

from everwrite.crdt.state cimport KIND_BLOOM
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call, note_lookup
from everwrite.server.commands.resp.replies cimport is_word, reply_status, reply_wrong_arity
from everwrite.server.commands.resp.resp cimport (
    Reply, read_double, reply_array, reply_error, reply_integer, reply_map, reply_null, reply_ok, reply_raw,
    reply_simple,
)
from everwrite.types.bloom.filters cimport FilterInfo, filter_has, filter_info, op_filter_add, op_filter_reserve
from everwrite.types.bloom.layers cimport FILTER_ERROR_RATE_MIN, FilterParameters, default_parameters, parameters_fit
from everwrite.util.coding cimport Slice, buffer_reserve
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status


cdef enum FilterField:
    FILTER_CAPACITY
    FILTER_SIZE
    FILTER_FILTERS
    FILTER_ITEMS
    FILTER_EXPANSION
    FILTER_FIELDS


cdef inline void _reply_truth(Reply* reply, bint truth) noexcept nogil:
    if reply.protocol == 3:
        reply_raw(reply, <const char*>b"#t\r\n" if truth else <const char*>b"#f\r\n", 4)
    else:
        reply_integer(reply, truth)


cdef bint _check_filter_limits(Call* call, const FilterParameters* parameters) noexcept nogil:
    """Of parameters that Redis would accept. False: the error was replied."""
    if parameters_fit(parameters):
        return True
    if parameters.error_rate < FILTER_ERROR_RATE_MIN:
        reply_error(call.reply, b"ERR error rate must be at least 1e-12")
    else:
        reply_error(call.reply, b"ERR capacity must be at most 100000000000")
    return False


cdef const char* _parse_reservation(Call* call, FilterParameters* parameters) noexcept nogil:
    """The error, or NULL. As in Redis, unknown options are ignored."""
    cdef size_t i, expansion_at = 0
    cdef bint scales = True
    if not read_double(call.args[2], &parameters.error_rate):
        return b"ERR bad error rate"
    if not 0 < parameters.error_rate < 1:
        return b"ERR (0 < error rate range < 1) "
    if not parse_integer(call.args[3], &parameters.capacity):
        return b"ERR bad capacity"
    if parameters.capacity <= 0:
        return b"ERR (capacity should be larger than 0)"
    for i in range(4, call.count):
        if is_word(call.args[i], b"NONSCALING"):
            scales = False
        elif not expansion_at and is_word(call.args[i], b"EXPANSION"):
            expansion_at = i + 1
    if expansion_at == call.count:
        return b"ERR no expansion"
    if expansion_at and not scales:
        return b"Nonscaling filters cannot expand"
    if expansion_at and not parse_integer(call.args[expansion_at], &parameters.expansion):
        return b"ERR bad expansion"
    if parameters.expansion < 1:
        return b"ERR expansion should be greater or equal to 1"
    parameters.expansion *= scales
    return NULL


cdef void run_bf_reserve(Store store, Call* call) noexcept nogil:
    cdef FilterParameters parameters = default_parameters()
    if call.count > 7:
        reply_wrong_arity(call.reply, b"bf.reserve")
        return
    cdef const char* error = _parse_reservation(call, &parameters)
    if error != NULL:
        reply_error(call.reply, error)
        return
    if not _check_filter_limits(call, &parameters):
        return
    cdef int status = op_filter_reserve(store.keyspace, call.args[1], &parameters)
    if status < 0:
        reply_status(call.reply, status)
    elif status == 0:
        reply_error(call.reply, b"ERR item exists")
    else:
        reply_ok(call.reply)


cdef void _add_to_filter(
    Store store, Call* call, const FilterParameters* parameters, size_t first, bint is_array
) noexcept nogil:
    """Add the arguments from `first` on. The reply ends with an error at the first new one that does not fit."""
    cdef size_t i, count = call.count - first
    cdef int64_t done = buffer_reserve(call.scratch, count)
    cdef uint8_t* added = call.scratch.data
    if done >= 0:
        done = op_filter_add(store.keyspace, call.args[1], parameters, call.args + first, count, added)
    if done < 0:
        call.aborted = is_array and done == Status.ERR_MEMORY     # an earlier layer may have been written
        reply_status(call.reply, <int>done)
        return
    if is_array:
        reply_array(call.reply, min(<size_t>done + 1, count))
    for i in range(<size_t>done):
        _reply_truth(call.reply, added[i])
    if <size_t>done < count:
        reply_error(call.reply, b"ERR non scaling filter is full")


cdef void run_bf_add(Store store, Call* call) noexcept nogil:
    cdef FilterParameters parameters = default_parameters()
    _add_to_filter(store, call, &parameters, 2, False)


cdef void run_bf_madd(Store store, Call* call) noexcept nogil:
    cdef FilterParameters parameters = default_parameters()
    _add_to_filter(store, call, &parameters, 2, True)


cdef size_t _parse_insertion(Call* call, FilterParameters* parameters, bint* creates) noexcept nogil:
    """The position of the first item; 0: the error was replied."""
    cdef const char* error = NULL
    cdef bint scales = True
    cdef size_t at = 2
    cdef Slice word
    while at < call.count and not is_word(call.args[at], b"ITEMS"):
        word, at = call.args[at], at + 1
        if is_word(word, b"NOCREATE"):
            creates[0] = False
            continue
        if is_word(word, b"NONSCALING"):
            scales = False
            continue
        if is_word(word, b"ERROR"):
            if at < call.count and not read_double(call.args[at], &parameters.error_rate):
                error = b"Bad error rate"
        elif is_word(word, b"CAPACITY"):
            if at < call.count and not parse_integer(call.args[at], &parameters.capacity):
                error = b"Bad capacity"
        elif is_word(word, b"EXPANSION"):
            if at < call.count and not parse_integer(call.args[at], &parameters.expansion):
                error = b"Bad expansion"
        else:
            error = b"Unknown argument received"
        if error != NULL:
            reply_error(call.reply, error)
            return 0
        at += 1
    if at + 1 >= call.count:
        reply_wrong_arity(call.reply, b"bf.insert")
        return 0
    if not 0 < parameters.error_rate < 1 or parameters.capacity < 1 or parameters.expansion < 1:
        reply_error(call.reply, b"Bad argument received")
        return 0
    parameters.expansion *= scales
    return at + 1 if _check_filter_limits(call, parameters) else 0


cdef bint _require_filter(Call* call, int kind) noexcept nogil:
    """For the result of `begin_as`. False: the error was replied."""
    if kind < 0:
        reply_status(call.reply, kind)
    elif kind == 0:
        reply_error(call.reply, b"ERR not found")
    return kind > 0


cdef void run_bf_insert(Store store, Call* call) noexcept nogil:
    cdef FilterParameters parameters = default_parameters()
    cdef bint creates = True
    cdef size_t first = _parse_insertion(call, &parameters, &creates)
    if first and (creates or _require_filter(call, store.keyspace.begin_as(call.args[1], KIND_BLOOM))):
        _add_to_filter(store, call, &parameters, first, True)


cdef void _find_in_filter(Store store, Call* call, bint is_array) noexcept nogil:
    """As in Redis, a key of another type has no items."""
    cdef size_t i, count = call.count - 2
    cdef int kind = store.keyspace.begin(call.args[1])
    cdef int status = kind if kind < 0 else buffer_reserve(call.scratch, count)
    for i in range(count):
        if status < 0:
            break
        status = filter_has(store.keyspace, call.args[2 + i]) if kind == KIND_BLOOM else 0
        call.scratch.data[i] = status > 0
    if status < 0:
        reply_status(call.reply, status)
        return
    note_lookup(call, kind > 0)
    if is_array:
        reply_array(call.reply, count)
    for i in range(count):
        _reply_truth(call.reply, call.scratch.data[i])


cdef void run_bf_exists(Store store, Call* call) noexcept nogil:
    _find_in_filter(store, call, False)


cdef void run_bf_mexists(Store store, Call* call) noexcept nogil:
    _find_in_filter(store, call, True)


cdef void run_bf_card(Store store, Call* call) noexcept nogil:
    cdef FilterInfo info
    cdef int kind = store.keyspace.begin_as(call.args[1], KIND_BLOOM)
    cdef int status = filter_info(store.keyspace, &info) if kind > 0 else kind
    if status < 0:
        reply_status(call.reply, status)
    else:
        note_lookup(call, kind > 0)
        reply_integer(call.reply, info.items if kind else 0)


cdef void _reply_filter_field(Reply* reply, const FilterInfo* info, int field, bint labelled) noexcept nogil:
    cdef const char* label = b"Expansion rate"
    cdef int64_t value = info.parameters.expansion
    if field == FILTER_CAPACITY:
        label, value = b"Capacity", info.capacity
    elif field == FILTER_SIZE:
        label, value = b"Size", info.size
    elif field == FILTER_FILTERS:
        label, value = b"Number of filters", info.filters
    elif field == FILTER_ITEMS:
        label, value = b"Number of items inserted", info.items
    if labelled:
        reply_simple(reply, label)
    if field == FILTER_EXPANSION and value == 0:
        reply_null(reply)
    else:
        reply_integer(reply, value)


cdef int _filter_field_of(Slice word) noexcept nogil:
    if is_word(word, b"CAPACITY"):
        return FILTER_CAPACITY
    if is_word(word, b"SIZE"):
        return FILTER_SIZE
    if is_word(word, b"FILTERS"):
        return FILTER_FILTERS
    if is_word(word, b"ITEMS"):
        return FILTER_ITEMS
    return FILTER_EXPANSION if is_word(word, b"EXPANSION") else FILTER_FIELDS


cdef void run_bf_info(Store store, Call* call) noexcept nogil:
    cdef FilterInfo info
    if call.count > 3:
        reply_wrong_arity(call.reply, b"bf.info")
        return
    cdef int field, status = store.keyspace.begin_as(call.args[1], KIND_BLOOM)
    if status > 0:
        status = filter_info(store.keyspace, &info) or 1
    if status >= Status.OK:
        note_lookup(call, status > 0)
    if not _require_filter(call, status):
        return
    if call.count == 2:
        reply_map(call.reply, FILTER_FIELDS)
        for field in range(<int>FILTER_FIELDS):
            _reply_filter_field(call.reply, &info, field, True)
    elif (field := _filter_field_of(call.args[2])) == FILTER_FIELDS:
        reply_error(call.reply, b"Invalid information value")
    elif call.reply.protocol == 3:
        reply_map(call.reply, 1)
        _reply_filter_field(call.reply, &info, field, True)
    else:
        reply_array(call.reply, 1)
        _reply_filter_field(call.reply, &info, field, False)
