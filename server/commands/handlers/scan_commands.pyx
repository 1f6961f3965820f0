"""KEYS and SCAN."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.databases cimport database_number, database_of, without_database
from everwrite.crdt.digest cimport LEAF_BITS
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.key_commands cimport is_type_name
from everwrite.server.commands.handlers.key_listing cimport (
    LISTED_KEY, LISTED_PAUSE, SCAN_LOOKS_MAX, Listing, has_all_keys, listing_close, listing_next, listing_open,
)
from everwrite.server.commands.resp.cursors cimport cursors_add, cursors_find
from everwrite.server.commands.resp.dispatch cimport KEY_BYTES_MAX, Call, client_key
from everwrite.server.commands.resp.glob cimport glob_literal_prefix, glob_match, pattern_argument
from everwrite.server.commands.resp.replies cimport is_word, reply_not_integer, reply_status, reply_syntax_error
from everwrite.server.commands.resp.resp cimport (
    Reply, reply_array, reply_bulk, reply_error, reply_integer, reply_null, reply_raw,
)
from everwrite.server.commands.resp.values cimport parse_digits
from everwrite.util.coding cimport Slice, buffer_slice, empty_slice, put_bytes, slice_of
from everwrite.util.decimals cimport parse_integer, write_decimal
from everwrite.util.status cimport Status


# What one call of SCAN may do, whatever its COUNT and pattern say.
cdef enum:
    SCAN_VISITS_MAX = 10000
    SCAN_BYTES_MAX = 1 << 20
    SCAN_STEPS_MAX = 1 << 23

cdef enum:
    KEYS_STEPS_MAX = 1 << 28        # comparisons with the pattern of KEYS


cdef Reply _list_writer(Call* call) noexcept nogil:
    """A writer to `call.scratch`, for the elements of an array whose length is not known yet."""
    cdef Reply writer = call.reply[0]
    writer.out = call.scratch
    return writer


cdef void run_keys(Store store, Call* call) noexcept nogil:
    cdef Listing listing
    cdef Reply names = _list_writer(call)
    cdef Slice key, pattern = call.args[1]
    cdef int64_t found = 0
    cdef uint64_t steps = 0
    cdef int kind = 0, status
    if not has_all_keys(call):
        return
    if not pattern_argument(call.reply, pattern):
        return
    cdef Slice literal = slice_of(pattern.data, glob_literal_prefix(pattern))
    status = listing_open(store, &listing, call.databases, call.database, literal, NULL, 0, False)
    while status >= 0 and not names.failed and steps <= KEYS_STEPS_MAX:
        status = listing_next(store, &listing, &key, &kind)
        if status <= 0:
            break
        if glob_match(pattern, client_key(call, key), &steps):
            reply_bulk(&names, client_key(call, key))
            found += 1
    listing_close(store, &listing)
    if status < 0:
        reply_status(call.reply, status)
    elif steps > KEYS_STEPS_MAX:
        reply_error(call.reply, b"ERR matching this pattern takes too long for one command: use SCAN")
    else:
        call.reply.failed |= names.failed
        reply_array(call.reply, found)
        reply_raw(call.reply, call.scratch.data, call.scratch.size)


cdef struct ScanRequest:
    uint64_t cursor
    int64_t count           # keys to visit
    Slice pattern
    bint has_pattern
    Slice type_name
    bint has_type
    Slice partitions        # a bitmap, least significant bit first; empty: all
    int partition_bits
    bint tallies            # the answer is how many keys there are, without their names
    bint keyed              # the answer has the last visited key in place of a cursor, and null at the end
    Slice prefix            # of the keys of such a scan
    Slice after             # the key behind which such a scan goes on
    bint has_after


cdef bint _scan_request(Call* call, ScanRequest* request) noexcept nogil:
    """Read SCAN's arguments. False: the error was replied."""
    cdef size_t i = 2
    request.count = 10
    request.has_pattern = request.has_type = False
    request.partitions = slice_of(NULL, 0)
    request.tallies = request.keyed = request.has_after = False
    if call.args[1].size > 20 or not parse_digits(call.args[1], &request.cursor):
        reply_error(call.reply, b"ERR invalid cursor")
        return False
    while i < call.count:
        if i + 1 < call.count and is_word(call.args[i], b"COUNT"):
            if not parse_integer(call.args[i + 1], &request.count):
                reply_not_integer(call.reply)
                return False
            if request.count < 1:
                reply_syntax_error(call.reply)
                return False
        elif i + 1 < call.count and is_word(call.args[i], b"MATCH"):
            request.pattern = call.args[i + 1]
            request.has_pattern = not (request.pattern.size == 1 and request.pattern.data[0] == c'*')
        elif i + 1 < call.count and is_word(call.args[i], b"TYPE"):
            request.type_name = call.args[i + 1]
            request.has_type = True
        elif is_word(call.args[i], b"TALLY"):
            request.tallies = True
            i -= 1
        elif i + 1 < call.count and is_word(call.args[i], b"KEYED"):
            request.prefix = slice_of(call.args[i + 1].data, min(call.args[i + 1].size, <size_t>KEY_BYTES_MAX + 1))
            request.keyed = True
        elif i + 1 < call.count and is_word(call.args[i], b"AFTER") and request.keyed:
            request.after = slice_of(call.args[i + 1].data, min(call.args[i + 1].size, <size_t>KEY_BYTES_MAX))
            request.has_after = True
        elif i + 1 < call.count and is_word(call.args[i], b"PARTITIONS"):
            request.partitions = call.args[i + 1]
            request.partition_bits = 0
            while <size_t>1 << request.partition_bits < 8 * request.partitions.size:
                request.partition_bits += 1
            if (
                <size_t>1 << request.partition_bits != 8 * request.partitions.size
                or request.partition_bits > LEAF_BITS
            ):
                reply_error(call.reply, b"ERR PARTITIONS needs a bitmap with a power of two of bits")
                return False
        else:
            reply_syntax_error(call.reply)
            return False
        i += 2
    if request.has_pattern and not pattern_argument(call.reply, request.pattern):
        return False
    if request.count > SCAN_VISITS_MAX:
        request.count = SCAN_VISITS_MAX
    return _scan_serves(call, request)


cdef bint _scan_serves(Call* call, const ScanRequest* request) noexcept nogil:
    """Whether this node has all keys of the partitions that are asked for. False: those others were replied."""
    cdef const char* digits = b"0123456789abcdef"
    cdef char pair[2]
    cdef size_t i
    cdef uint8_t others = 0
    if request.partitions.size == 0 or request.partition_bits != call.partition_bits:
        return True
    for i in range(request.partitions.size):
        others |= request.partitions.data[i] & ~call.serving[i]
    if others == 0:
        return True
    reply_raw(call.reply, b"-UNSERVED this node doesn't answer for the partitions ", 54)
    for i in range(request.partitions.size):
        others = request.partitions.data[i] & ~call.serving[i]
        pair[0] = digits[others >> 4]
        pair[1] = digits[others & 15]
        reply_raw(call.reply, pair, 2)
    reply_raw(call.reply, b"\r\n", 2)
    return False


cdef bint _scan_wants(
    Store store, Call* call, const ScanRequest* request, Slice key, int kind, uint64_t* steps
) noexcept nogil:
    cdef size_t partition
    if request.partitions.size:
        partition = store.keyspace.placement.partition(key, request.partition_bits)
        if not request.partitions.data[partition >> 3] >> (partition & 7) & 1:
            return False
    if request.has_type and not is_type_name(request.type_name, kind):
        return False
    return not request.has_pattern or glob_match(request.pattern, client_key(call, key), steps)


cdef int _scan_visit(
    Store store, Call* call, const ScanRequest* request, Listing* listing, int64_t* found, uint64_t* cursor
) noexcept nogil:
    """Visit the next keys; matches go to call.scratch. Sets *cursor, unless the scan is complete. A Status.

    Of a keyed scan, the last key goes to `listing.prefix`, which has served its purpose.
    """
    cdef Reply names = _list_writer(call)
    cdef Slice key
    cdef int kind = 0, status
    cdef int64_t visited = 0
    cdef uint64_t steps = 0
    while True:
        status = listing_next(store, listing, &key, &kind)
        if status <= 0:
            break
        visited += 1
        if status == LISTED_KEY and _scan_wants(store, call, request, key, kind, &steps):
            if not request.tallies:
                reply_bulk(&names, client_key(call, key))
            found[0] += 1
        if (
            status == LISTED_PAUSE or visited >= request.count or names.out.size > SCAN_BYTES_MAX
            or steps > SCAN_STEPS_MAX
        ):
            if request.keyed:
                key = client_key(call, key)
                listing.prefix.size = 0
                cursor[0] = put_bytes(&listing.prefix, key.data, key.size) == 0
            else:
                cursor[0] = cursors_add(call.cursors, key, request.cursor)
            status = Status.OK if cursor[0] else Status.ERR_MEMORY
            break
    return Status.ERR_MEMORY if names.failed else status


cdef void run_scan(Store store, Call* call) noexcept nogil:
    cdef ScanRequest request
    cdef Listing listing
    cdef Slice last, prefix = empty_slice()
    cdef int64_t found = 0
    cdef uint64_t cursor = 0
    cdef int status
    cdef unsigned char digits[24]
    if not _scan_request(call, &request):
        return
    if request.keyed:
        prefix = request.prefix
    elif request.has_pattern:
        prefix = slice_of(request.pattern.data, glob_literal_prefix(request.pattern))
    if call.depth and request.cursor:
        store.keyspace.lsm.cache.forbid_restart()   # this drops the cursor before, which a script may have used
    if request.cursor and not (
        cursors_find(call.cursors, request.cursor, &last)
        and database_number(database_of(last)) == database_number(call.database)
    ):
        reply_error(call.reply, b"ERR unknown cursor: it has expired, or belongs to another node; "
                    b"start the scan again with cursor 0")
        return
    if request.has_after:
        last = request.after
    elif request.cursor:
        last = without_database(last)
    status = listing_open(
        store, &listing, call.databases, call.database, prefix, &last if request.cursor or request.has_after else NULL,
        SCAN_LOOKS_MAX, False,
    )
    if status >= 0:
        status = _scan_visit(store, call, &request, &listing, &found, &cursor)
    if status >= 0:
        reply_array(call.reply, 2)
        if not request.keyed:
            reply_bulk(call.reply, slice_of(digits, write_decimal(digits, <int64_t>cursor)))
        elif cursor:
            reply_bulk(call.reply, buffer_slice(&listing.prefix))
        else:
            reply_null(call.reply)
    listing_close(store, &listing)
    if status < 0:
        reply_status(call.reply, status)
        return
    if request.tallies:
        reply_integer(call.reply, found)
        return
    reply_array(call.reply, found)
    reply_raw(call.reply, call.scratch.data, call.scratch.size)
