"""Commands that list, count, flush, rename and copy the keys of a database."""

from libc.stdint cimport UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memcmp, memcpy

from everwrite.crdt.databases cimport (
    DATABASES, INSTANCE_PREFIX_BYTES, REGION_TAG_MASK, database_number, database_of, is_instance, reserved_range_of,
    without_database,
)
from everwrite.crdt.digest cimport LEAF_BITS
from everwrite.crdt.key_map cimport KeyTable, listed_id, lists_key, mixes_scopes, owning_instance, stored_id, view_of
from everwrite.crdt.state cimport SPACE_SYSTEM, Head, head_decode, head_free, head_init, put_entry_key
from everwrite.keys.ttl.expired_tally cimport TALLY_STEP, tally_advance
from everwrite.keys.generic cimport op_delete, op_type
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.scans cimport Keys, key_scan_close, key_scan_next, key_scan_open, key_scan_seek
from everwrite.replica.rewriting cimport op_copy
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.key_commands cimport delete_key, is_type_name
from everwrite.server.commands.handlers.internal.once_commands cimport MARK_BYTES, record_end
from everwrite.server.commands.handlers.replacing cimport end_replacement
from everwrite.server.commands.resp.cursors cimport cursors_add, cursors_find
from everwrite.server.commands.resp.dispatch cimport (
    KEY_BYTES_MAX, Call, client_key, put_stored_key, selected_id,
)
from everwrite.server.commands.resp.glob cimport glob_literal_prefix, glob_match, pattern_argument
from everwrite.server.commands.resp.key_gate cimport KeyGate
from everwrite.server.commands.resp.replies cimport is_word, reply_not_integer, reply_status, reply_syntax_error
from everwrite.server.commands.resp.resp cimport (
    Reply, reply_array, reply_bulk, reply_error, reply_integer, reply_null, reply_ok, reply_raw,
)
from everwrite.storage.lsm cimport UNFILTERED
from everwrite.storage.walk cimport Walk, walk_free, walk_init, walk_next
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, get_slice, put_bytes, put_slice, put_u8,
    reader_left, reader_of, slice_compare, slice_equal, slice_of,
)
from everwrite.util.decimals cimport parse_integer, write_decimal
from everwrite.util.status cimport Status

from everwrite.crdt import database_keys
from everwrite.errors import EverwriteError
from everwrite.server.commands.handlers.flush_history import record_flush
from everwrite.server.commands.handlers.index_catalog import CATALOG_PREFIX, drop_flushed
from everwrite.server.commands.resp.arguments import CommandError

cdef Slice catalog_prefix = bytes_slice(CATALOG_PREFIX)

# What one call of SCAN may do, whatever its COUNT and pattern say.
cdef enum:
    SCAN_VISITS_MAX = 10000
    SCAN_BYTES_MAX = 1 << 20
    SCAN_STEPS_MAX = 1 << 23
    SCAN_LOOKS_MAX = 10000      # deleted keys in a row, and others

cdef enum:
    FLUSH_BATCH_BYTES = 1 << 16     # of the keys that are listed before they are deleted
    KEYS_STEPS_MAX = 1 << 28        # comparisons with the pattern of KEYS

cdef enum:
    RANDOM_UNIFORM_MAX = 64         # keys of a database in which RANDOMKEY is uniform
    RANDOM_TRIES_MAX = 16           # at one byte position, until any existing byte will do

cdef enum Listed:
    LISTED_END = 0
    LISTED_KEY = 1
    LISTED_PAUSE = 2                # `looks_max` entries were visited; the key is a deleted one


# -- listing

cdef struct Listing:
    # An iteration over the stored keys of a database, in the order of their client keys, which begin with `wanted`.
    Keys* keys
    const KeyTable* table           # NULL: `selected` is the id of all keys
    int selected
    Slice wanted
    # Regional prefixes divide it into ranges. The current one: its id, stored prefix, and end (empty for the last).
    int database
    Buffer prefix
    Slice end
    int64_t looks_max               # 0: no limit
    bint with_expired


cdef int _seek(Store store, Listing* listing, Slice start) noexcept nogil:
    if listing.keys != NULL:
        return key_scan_seek(listing.keys, start)
    listing.keys = key_scan_open(store.keyspace, start)
    if listing.keys == NULL:
        return Status.ERR_MEMORY
    listing.keys.looks_max = listing.looks_max
    if listing.with_expired:
        listing.keys.now = 0
        listing.keys.walk.now_ms = UNFILTERED
    return Status.OK


cdef int _enter_range(Store store, Listing* listing, Slice name, bint behind) noexcept nogil:
    """Go on at a client key, or behind it."""
    cdef Buffer start
    cdef int status
    listing.database = listed_id(listing.table, listing.selected, name, &listing.end)
    listing.prefix.size = 0
    buffer_init(&start)
    status = put_stored_key(&listing.prefix, NULL, listing.database, listing.wanted)
    status |= put_stored_key(&start, NULL, listing.database, name)
    if behind:
        status |= put_u8(&start, 0)     # the next key in byte order
    status = Status.ERR_MEMORY if status else _seek(store, listing, buffer_slice(&start))
    buffer_free(&start)
    return status


cdef int _open(
    Store store, Listing* listing, const KeyTable* table, int database, Slice prefix, const Slice* after,
    int64_t looks_max, bint with_expired,
) noexcept nogil:
    """Begin at the first key, or behind the client key `after`. `_close` is due also after an error."""
    listing.keys = NULL
    listing.table, listing.selected, listing.wanted = table, database, prefix
    listing.looks_max = looks_max
    listing.with_expired = with_expired
    buffer_init(&listing.prefix)
    return _enter_range(store, listing, prefix if after == NULL else after[0], after != NULL)


cdef void _close(Store store, Listing* listing) noexcept nogil:
    key_scan_close(store.keyspace, listing.keys)
    buffer_free(&listing.prefix)


cdef int _next(Store store, Listing* listing, Slice* key, int* kind) noexcept nogil:
    """A Listed, or an error."""
    cdef int status
    while True:
        status = _next_stored(store, listing, key, kind)
        if status < 0 or listing.end.size == 0:
            return status
        if status and slice_compare(without_database(key[0]), listing.end) < 0:
            return status
        if not _has_start(listing.end, listing.wanted):
            return LISTED_END
        status = _enter_range(store, listing, listing.end, False)
        if status < 0:
            return status


cdef inline bint _has_start(Slice key, Slice prefix) noexcept nogil:
    return prefix.size == 0 or (key.size >= prefix.size and memcmp(key.data, prefix.data, prefix.size) == 0)


cdef int _next_stored(Store store, Listing* listing, Slice* key, int* kind) noexcept nogil:
    """The next key with the current range's id. The id 0 jumps over the other ids and the records of EW.ONCE."""
    cdef uint8_t beyond[INSTANCE_PREFIX_BYTES]
    cdef int status, reserved
    while True:
        status = key_scan_next(store.keyspace, listing.keys, key, kind)
        if status <= 0:
            return status
        if not _has_start(key[0], buffer_slice(&listing.prefix)):
            return LISTED_END
        reserved = reserved_range_of(key[0])
        if listing.database or (reserved < 0 and database_of(key[0]) == 0):
            return status
        if reserved < 0:
            memcpy(beyond, key.data, sizeof(beyond))
            beyond[sizeof(beyond) - 1] += 1
            status = _seek(store, listing, slice_of(beyond, sizeof(beyond)))
        elif reserved == 0:
            status = _seek(store, listing, slice_of(record_end(), MARK_BYTES))
        elif key.data[7] < DATABASES:
            status = _seek(store, listing, slice_of(b"\0ew.db\0\x10", 8))
        else:
            status = _seek(store, listing, slice_of(b"\0ew.db\0\x20", 8))
        if status < 0:
            return status


cdef Reply _list_writer(Call* call) noexcept nogil:
    """A writer to `call.scratch`, for the elements of an array whose length is not known yet."""
    cdef Reply writer = call.reply[0]
    writer.out = call.scratch
    return writer


cdef int64_t _count_standby(Store store, const KeyTable* table, int number, uint64_t* budget) noexcept nogil:
    """The other regions' keys under the regional prefixes of a database, or an error. Each key costs `budget`."""
    cdef Buffer stem
    cdef Keys* keys
    cdef Slice key
    cdef int64_t found = 0
    cdef int i, kind, status = Status.OK
    if not mixes_scopes(table, number):
        return 0
    buffer_init(&stem)
    # The stored keys of the keepers, and then all instances.
    for i in range(table.count + 1):
        stem.size = 0
        if i < table.count:
            status = put_stored_key(&stem, NULL, number, table.prefixes[i].text)
        else:
            status = put_bytes(&stem, b"\0ew.db\0", 7) | put_u8(&stem, DATABASES + number)
        keys = NULL if status else key_scan_open(store.keyspace, buffer_slice(&stem))
        status = Status.ERR_MEMORY if keys == NULL else key_scan_next(store.keyspace, keys, &key, &kind)
        while status > 0 and budget[0] and _has_start(key, buffer_slice(&stem)):
            budget[0] -= 1
            found += not lists_key(table, number, key)
            status = key_scan_next(store.keyspace, keys, &key, &kind)
        key_scan_close(store.keyspace, keys)
        if status < 0:
            break
    buffer_free(&stem)
    return status if status < 0 else found


cdef bint count_takes_long(Store store, const KeyTable* table, int database, uint64_t keys_max) noexcept nogil:
    if keys_in(store.keyspace, database) <= keys_max:
        return False
    return is_instance(database) or (_count_standby(store, table, database, &keys_max) >= 0 and keys_max == 0)


cdef void run_dbsize(Store store, Call* call) noexcept nogil:
    cdef Listing listing
    cdef Slice key
    cdef int64_t found = 0, standby
    cdef uint64_t budget = UINT64_MAX
    cdef int kind = 0, status, number = database_number(call.database)
    if call.database == number or (
        call.database == call.databases.own[number] and call.databases.shared[number] == number
    ):
        tally_advance(store.keyspace, TALLY_STEP)
        found = <int64_t>keys_in(store.keyspace, number) - store.keyspace.tally.totals.keys[number]
        standby = _count_standby(store, call.databases, number, &budget)
        if standby < 0:
            reply_status(call.reply, <int>standby)
        else:
            reply_integer(call.reply, found - standby)
        return
    # The store's count includes the standby copies of other regions.
    status = _open(store, &listing, call.databases, call.database, empty_slice(), NULL, 0, False)
    while status >= 0:
        status = _next(store, &listing, &key, &kind)
        if status <= 0:
            break
        found += 1
    _close(store, &listing)
    if status < 0:
        reply_status(call.reply, status)
    else:
        reply_integer(call.reply, found)


cdef int _key_from(Store store, Listing* listing, Slice start, Slice* key) noexcept nogil:
    """The listing's first key at or after `start`: 1, 0 or an error."""
    cdef int kind
    return _seek(store, listing, start) or _next(store, listing, key, &kind)


cdef int _draw_among_few(Store store, Listing* listing, Buffer* drawn) noexcept nogil:
    """Reservoir sampling of the listing's keys. 1, 0 if there are none, or an error."""
    cdef Slice key
    cdef uint64_t seen = 0
    cdef int kind, status
    while True:
        status = _next(store, listing, &key, &kind)
        if status <= 0:
            return status or seen > 0
        seen += 1
        if store.sampler.below(seen) == 0:
            drawn.size = 0
            if put_bytes(drawn, key.data, key.size):
                return Status.ERR_MEMORY


cdef int _last_branch(Store store, Listing* listing, Slice first, size_t* shared, int* byte) noexcept nogil:
    """The length of the prefix that `first` shares with the last key of the listing, and that key's next byte or -1."""
    cdef Slice last
    cdef int kind, status = _seek(store, listing, buffer_slice(&listing.prefix))
    shared[0], byte[0] = listing.prefix.size, 255
    if status < 0:
        return status
    # Go back from the successor of the prefix. The edge begins with the byte of the key space, which is below 0xFF.
    cdef Buffer* edge = &listing.keys.walk.edge
    while edge.data[edge.size - 1] == 0xFF:
        edge.size -= 1
    edge.data[edge.size - 1] += 1
    listing.keys.walk.reverse = listing.keys.walk.beyond_edge = True
    status = key_scan_next(store.keyspace, listing.keys, &last, &kind)
    if status <= 0 or slice_compare(last, first) < 0:
        return min(status, 0)
    while shared[0] < min(first.size, last.size) and first.data[shared[0]] == last.data[shared[0]]:
        shared[0] += 1
    byte[0] = last.data[shared[0]] if shared[0] < last.size else -1
    return Status.OK


cdef int _draw_by_descent(Store store, Listing* listing, Buffer* drawn) noexcept nogil:
    """Keys are stored in order and without ranks, so this descends their trie. 1, 0 if there are none, or an error.

    `drawn` is always the first key of the listing, whose prefix grows by at least one byte in each step.
    """
    cdef Slice key
    cdef size_t shared
    cdef int low, high, byte, tries, kind, status = _next(store, listing, &key, &kind)
    while status > 0:
        drawn.size = 0
        if put_bytes(drawn, key.data, key.size):
            return Status.ERR_MEMORY
        status = _last_branch(store, listing, buffer_slice(drawn), &shared, &high)
        low = drawn.data[shared] if shared < drawn.size else -1  # -1: the key that ends here
        listing.prefix.size = 0
        if status < 0 or put_bytes(&listing.prefix, drawn.data, shared) or put_u8(&listing.prefix, 0):
            return status or Status.ERR_MEMORY
        tries = 0
        while True:
            byte = low + <int>store.sampler.below(max(high - low, 0) + 1)
            if byte < 0:
                return 1
            listing.prefix.data[shared] = <uint8_t>byte
            listing.prefix.size = shared
            status = _key_from(store, listing, slice_of(listing.prefix.data, shared + 1), &key)
            tries += 1
            if status < 0 or (status and (key.data[shared] == byte or tries >= RANDOM_TRIES_MAX)):
                break
            if status == 0 and byte == low:
                return 1  # it has just expired
            if status == 0:
                high = byte - 1
        if status > 0:
            listing.prefix.data[shared] = key.data[shared]
            listing.prefix.size = shared + 1
    return status


cdef int _draw_among_scopes(Store store, Call* call, Listing* whole) noexcept nogil:
    """Descend into a random regional prefix, or into the global keys. 1, 0 if there is no key, or an error."""
    cdef const KeyTable* table = call.databases
    cdef Listing listing
    cdef Slice prefix, key
    cdef int i, at, kind, status, first = <int>store.sampler.below(table.count + 1)
    for i in range(table.count + 1):
        at = (first + i) % (table.count + 1)
        prefix = table.prefixes[at].text if at < table.count else empty_slice()
        status = _open(store, &listing, NULL, stored_id(table, call.database, prefix), prefix, NULL, 0, False)
        if status >= 0:
            status = _draw_by_descent(store, &listing, call.scratch)
        _close(store, &listing)
        if status < 0 or (status and lists_key(table, call.database, buffer_slice(call.scratch))):
            return status
    # The descent into the global keys may have ended at another region's.
    call.scratch.size = 0
    status = _next(store, whole, &key, &kind)
    return Status.ERR_MEMORY if status > 0 and put_bytes(call.scratch, key.data, key.size) else status


cdef void run_randomkey(Store store, Call* call) noexcept nogil:
    cdef Listing listing
    cdef int status = _open(store, &listing, call.databases, call.database, empty_slice(), NULL, 0, False)
    if status >= 0 and keys_in(store.keyspace, call.database) <= RANDOM_UNIFORM_MAX:
        status = _draw_among_few(store, &listing, call.scratch)
    elif status >= 0 and mixes_scopes(call.databases, call.database):
        status = _draw_among_scopes(store, call, &listing)
    elif status >= 0:
        status = _draw_by_descent(store, &listing, call.scratch)
    _close(store, &listing)
    if status < 0:
        reply_status(call.reply, status)
    elif status:
        reply_bulk(call.reply, client_key(call, buffer_slice(call.scratch)))
    else:
        reply_null(call.reply)


cdef bint _has_all_keys(Call* call) noexcept nogil:
    """Whether this node can run a command on a whole database by itself. False: the error was replied."""
    if call.sharded:
        reply_error(call.reply, b"CROSSSLOT the database spans several replica sets; nothing was done: send the "
                    b"command outside of transactions and scripts")
    return not call.sharded


cdef void run_keys(Store store, Call* call) noexcept nogil:
    cdef Listing listing
    cdef Reply names = _list_writer(call)
    cdef Slice key, pattern = call.args[1]
    cdef int64_t found = 0
    cdef uint64_t steps = 0
    cdef int kind = 0, status
    if not _has_all_keys(call):
        return
    if not pattern_argument(call.reply, pattern):
        return
    cdef Slice literal = slice_of(pattern.data, glob_literal_prefix(pattern))
    status = _open(store, &listing, call.databases, call.database, literal, NULL, 0, False)
    while status >= 0 and not names.failed and steps <= KEYS_STEPS_MAX:
        status = _next(store, &listing, &key, &kind)
        if status <= 0:
            break
        if glob_match(pattern, client_key(call, key), &steps):
            reply_bulk(&names, client_key(call, key))
            found += 1
    _close(store, &listing)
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


cdef bint _parse_cursor(Slice text, uint64_t* cursor) noexcept nogil:
    cdef size_t i
    cdef uint64_t value = 0
    if text.size > 20:
        return False
    for i in range(text.size):
        if text.data[i] < c'0' or text.data[i] > c'9':
            return False
        if value > (<uint64_t>0xffffffffffffffff - (text.data[i] - c'0')) // 10:
            return False
        value = value * 10 + (text.data[i] - c'0')
    cursor[0] = value
    return True


cdef bint _scan_request(Call* call, ScanRequest* request) noexcept nogil:
    """Read SCAN's arguments. False: the error was replied."""
    cdef size_t i = 2
    request.count = 10
    request.has_pattern = request.has_type = False
    request.partitions = slice_of(NULL, 0)
    request.tallies = request.keyed = request.has_after = False
    if not _parse_cursor(call.args[1], &request.cursor):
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
        status = _next(store, listing, &key, &kind)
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
    status = _open(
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
    _close(store, &listing)
    if status < 0:
        reply_status(call.reply, status)
        return
    if request.tallies:
        reply_integer(call.reply, found)
        return
    reply_array(call.reply, found)
    reply_raw(call.reply, call.scratch.data, call.scratch.size)


# -- flushing

cdef int _delete_listed(Store store, Call* call, int database, bint expired) noexcept nogil:
    """Delete the live keys of a database; with `expired`, those among its first entries that await removal."""
    cdef Listing listing
    cdef Buffer* batch = call.scratch
    cdef Reader names
    cdef Slice key
    cdef bint begun = False
    cdef int kind = 0, status = Status.OK, listed = LISTED_KEY
    while status >= 0 and listed == LISTED_KEY and keys_in(store.keyspace, database):
        listed = _open(
            store, &listing, call.databases, database, empty_slice(), &key if begun else NULL,
            SCAN_LOOKS_MAX * expired, expired,
        )
        begun = True
        batch.size = 0
        while listed >= 0 and batch.size < FLUSH_BATCH_BYTES:
            listed = _next(store, &listing, &key, &kind)
            if listed != LISTED_KEY:
                break
            if put_slice(batch, key):
                listed = Status.ERR_MEMORY
        _close(store, &listing)
        names = reader_of(buffer_slice(batch))
        status = listed
        while status >= 0 and reader_left(&names):
            key = get_slice(&names)
            status = delete_key(store, call, key)
            key = without_database(key)
    return status


cdef void _record_flush(Store store, const int* databases, int count, int view) noexcept with gil:
    record_flush(store, [database for database in databases[:count]], view=view)


cdef bint _may_have_indexes(Keyspace keys) noexcept nogil:
    """Whether the catalog has a record, or cannot be read. Most stores have none, and their flushes need no Python."""
    cdef Walk walk
    cdef Head head
    cdef Slice name
    cdef int status = walk_init(&walk, keys.lsm) or put_entry_key(&walk.prefix, SPACE_SYSTEM, catalog_prefix)
    status = status or put_bytes(&walk.edge, walk.prefix.data, walk.prefix.size)
    walk.now_ms = 0     # skip the empty registers of dropped indexes
    head_init(&head)
    while status == Status.OK and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        status = head_decode(&head, keys.lsm.value(walk.it)) or head.value.size != 0
    head_free(&head)
    walk_free(&walk, keys.lsm)
    return status != Status.OK


cdef bint _drop_indexes(Store store, Call* call, const int* databases, int count) noexcept with gil:
    """As in Redis, a flush drops the indexes of its databases. False: the error was replied."""
    try:
        drop_flushed(store, (<object>call.host).frontend.key_map, [database for database in databases[:count]])
    except EverwriteError as error:
        text = f"ERR the indexes could not be dropped: {error}".encode()
        reply_error(call.reply, text)
        call.aborted = True
        return False
    return True


cdef bint _may_have_prefix(Store store, Call* call, int database, bytes prefix) noexcept:
    """Whether a live key of a database begins with `prefix`, or that cannot be read."""
    cdef Listing listing
    cdef Slice key, wanted = slice_of(<const char*>prefix, len(prefix))
    cdef int kind = 0, listed = _open(store, &listing, call.databases, database, wanted, NULL, 0, False)
    if listed >= 0:
        listed = _next(store, &listing, &key, &kind)
    _close(store, &listing)
    return listed != LISTED_END


cdef bint _refuses_home(Store store, Call* call, int database) noexcept with gil:
    """Whether this node may not delete the keys of a database, because of their homes. True: the error was replied."""
    key_map, table = (<object>call.host).frontend.key_map, (<object>call.host).home_table
    stems = [stem for stem in [key_map.stored(database, prefix) for prefix in (b"", *key_map.prefixes)] if stem]
    if stems and call.selectable != NULL and mixes_scopes(call.databases, database):
        # A listing covers either another region's regional keys or the global ones.
        reply_error(call.reply, b"CROSSSLOT the flush would run in another region, and the database has regional "
                    b"prefixes; nothing was done: send the command outside of transactions and scripts")
        return True
    home = table.home_of_all(stems)
    for prefix in map(database_keys.client_key, table.routes()):
        if home is None and (its := table.home_of(key_map.stored(database, prefix))) is not None:
            home = its if _may_have_prefix(store, call, database, prefix) else None
    if home is None:
        # The trace of another region's command knows whether this region may write that one's instances.
        for stem in stems if call.selectable != NULL else ():
            if key_map.instance_of(stem) and not _use_undeclared(call, slice_of(<const char*>stem, len(stem))):
                return True
        return False
    error = (
        f"CROSSSLOT the flush would delete keys whose home is {home}; nothing was done: send the command "
        "outside of transactions and scripts"
    ).encode()
    reply_error(call.reply, error)
    return True


cdef void _flush(Store store, Call* call, const int* databases, int count) noexcept nogil:
    cdef int i, database, status = Status.OK
    if call.count > 2 or (call.count == 2 and not (is_word(call.args[1], b"ASYNC") or is_word(call.args[1], b"SYNC"))):
        reply_syntax_error(call.reply)
        return
    if not _has_all_keys(call):
        return
    for i in range(count if call.host != NULL else 0):
        if keys_in(store.keyspace, databases[i]) and _refuses_home(store, call, databases[i]):
            return
    database = databases[0] if count == 1 else <int>ALL_DATABASES
    if keys_in(store.keyspace, database):
        _record_flush(store, databases, count, view_of(call.databases, 0))
    # Under residency rules, other regions may have keys that this flush leaves.
    if call.host != NULL and store.keyspace.unheld is None and _may_have_indexes(store.keyspace):
        if not _drop_indexes(store, call, databases, count):
            return
    for i in range(count):
        database = databases[i]
        if status >= 0:
            status = _delete_listed(store, call, database, False)
        if status >= 0:
            # They would go on taking space.
            status = _delete_listed(store, call, database, True)
    _finish(call, status)
    if status >= 0:
        reply_ok(call.reply)


cdef void _finish(Call* call, int status) noexcept nogil:
    """After an error, reply it and have the atomic group rolled back."""
    call.aborted |= status < 0
    if status < 0:
        reply_status(call.reply, status)


cdef void run_flushdb(Store store, Call* call) noexcept nogil:
    _flush(store, call, &call.database, 1)


cdef void run_flushall(Store store, Call* call) noexcept nogil:
    _flush(store, call, &call.databases.ids[0] if call.selectable == NULL else call.selectable, DATABASES)


# -- renaming and copying

cdef enum Transfer:
    NO_SOURCE = 0
    TRANSFERRED = 1
    TARGET_EXISTS = 2


cdef int _transfer(Store store, Call* call, Slice target, bint replaces, bint moves) noexcept nogil:
    """Copy or move the first key to `target`. A Transfer, or a Status that was replied."""
    cdef Slice source = call.args[1]
    cdef uint64_t after = store.keyspace.last_timestamp()
    cdef int status = op_type(store.keyspace, source)
    if status == 0:
        return NO_SOURCE
    if status > 0 and slice_equal(source, target):
        return TRANSFERRED if replaces else TARGET_EXISTS
    if status > 0 and not replaces:
        status = op_type(store.keyspace, target)
        if status > 0:
            return TARGET_EXISTS
    if status >= 0:
        store.log.guard.checks_local = True    # unlike in Redis, a move writes the value again
        status = op_copy(store, source, target)
    if status >= 0:
        status = end_replacement(store, call, target, after)
    if status >= 0 and moves:
        status = op_delete(store.keyspace, source)
    _finish(call, status)
    return status if status < 0 else TRANSFERRED


cdef void run_rename(Store store, Call* call) noexcept nogil:
    cdef int outcome = _transfer(store, call, call.args[2], True, True)
    if outcome == NO_SOURCE:
        reply_error(call.reply, b"ERR no such key")
    elif outcome > 0:
        reply_ok(call.reply)


cdef void run_renamenx(Store store, Call* call) noexcept nogil:
    cdef int outcome = _transfer(store, call, call.args[2], False, True)
    if outcome == NO_SOURCE:
        reply_error(call.reply, b"ERR no such key")
    elif outcome > 0:
        reply_integer(call.reply, outcome == TRANSFERRED)


cdef void _transfer_to(Store store, Call* call, int database, Slice name, bint replaces, bint moves) noexcept nogil:
    """Reply to MOVE or COPY, whose target is `name` in `database`."""
    cdef Slice target
    cdef int outcome
    if put_stored_key(call.scratch, call.databases, database, name):
        reply_status(call.reply, Status.ERR_MEMORY)
        return
    target = buffer_slice(call.scratch)
    cdef bint undeclared = not (call.internal or call.host == NULL or _declares_target(call, target))
    cdef const char* refusal = (<KeyGate>call.gate).check_key(target, False) if call.gate != NULL else NULL
    if refusal != NULL:
        reply_error(call.reply, refusal)
    elif database_number(database) == 0 and database_of(name):
        reply_error(call.reply, reserved_key_error())
    elif target.size > KEY_BYTES_MAX:
        reply_error(call.reply, b"ERR key is too long: keys may have 65536 bytes")
    elif slice_equal(target, call.args[1]):
        reply_error(call.reply, b"ERR source and destination objects are the same")
    elif call.depth and not call.internal and _is_of_other_region(call, target):
        reply_error(call.reply, b"CROSSSLOT the database is taken over, so the keys have different home regions; "
                    b"nothing was done")
    elif not _is_routed(store, call, target):
        reply_error(call.reply, b"CROSSSLOT the key has another replica set in that database; nothing was done: give "
                    b"it a {hash tag}")
    elif not undeclared or _use_undeclared(call, target):
        outcome = _transfer(store, call, target, replaces, moves)
        if undeclared and outcome == TRANSFERRED:
            call.aborted |= not _note_undeclared_write(call, target)
        if outcome >= 0:
            reply_integer(call.reply, outcome == TRANSFERRED)


cdef bint _is_of_other_region(const Call* call, Slice target) noexcept nogil:
    """Whether `target` has a regional prefix, and belongs to another region than the call's database."""
    cdef int instance = owning_instance(call.databases, target), tag = call.database & REGION_TAG_MASK
    return tag != 0 and instance != 0 and instance & REGION_TAG_MASK != tag and mixes_scopes(call.databases, instance)


cdef bint _declares_target(const Call* call, Slice target) noexcept nogil:
    return call.command.run != run_move and slice_equal(target, call.args[2])


cdef bint _use_undeclared(Call* call, Slice target) noexcept with gil:
    """See `Frontend.use_undeclared`. False: the error was replied."""
    cdef bytes text = b"TRYAGAIN the leader is catching up and could not fetch the target key; nothing was done"
    try:
        if (<object>call.host).frontend.use_undeclared(target.data[: target.size], writes=True):
            return True
    except CommandError as error:
        text = error.reply.encode()
    call.aborted = True
    reply_error(call.reply, text)
    return False


cdef bint _note_undeclared_write(Call* call, Slice target) noexcept with gil:
    return (<object>call.host).frontend.note_undeclared_write(target.data[: target.size])


cdef bint _is_routed(Store store, const Call* call, Slice target) noexcept nogil:
    """Whether this node runs commands on `target`, which a nested MOVE or COPY has not declared."""
    cdef int bits = call.partition_bits
    if not call.sharded or _declares_target(call, target):
        return True
    return store.keyspace.placement.partition(target, bits) == store.keyspace.placement.partition(call.args[1], bits)


cdef int _database_argument(Reply* reply, Slice text) noexcept nogil:
    """Parse the number of a database. -1: it is none, which is replied unless `reply` is NULL."""
    cdef int64_t number = 0
    cdef bint parsed = parse_integer(text, &number)
    if parsed and 0 <= number < DATABASES:
        return <int>number
    if reply == NULL:
        pass
    elif not parsed:
        reply_not_integer(reply)
    elif number != <int>number:
        reply_error(reply, b"ERR value is out of range, value must between -2147483648 and 2147483647")
    else:
        reply_error(reply, b"ERR DB index is out of range")
    return -1


cdef bint _copy_options(Reply* reply, const Slice* args, size_t count, int* database, bint* replaces) noexcept nogil:
    """Parse the options of COPY. False: they are invalid, which is replied unless `reply` is NULL."""
    cdef size_t i = 3
    replaces[0] = False
    while i < count:
        if is_word(args[i], b"REPLACE"):
            replaces[0] = True
        elif is_word(args[i], b"DB") and i + 1 < count:
            i += 1
            database[0] = _database_argument(reply, args[i])
            if database[0] < 0:
                return False
        else:
            if reply != NULL:
                reply_syntax_error(reply)
            return False
        i += 1
    return True


cdef int copy_database(const Slice* args, size_t count) noexcept nogil:
    cdef int database = -1
    cdef bint replaces
    return database if _copy_options(NULL, args, count, &database, &replaces) else -1


cdef void run_copy(Store store, Call* call) noexcept nogil:
    cdef int database, number = -1
    cdef bint replaces
    if _copy_options(call.reply, call.args, call.count, &number, &replaces):
        database = call.database if number < 0 else selected_id(call, number)
        if call.depth == 0:
            # The client's node has chosen the target.
            database = owning_instance(call.databases, call.args[2]) or database
        _transfer_to(store, call, database, without_database(call.args[2]), replaces, False)


cdef void run_move(Store store, Call* call) noexcept nogil:
    cdef int number = _database_argument(call.reply, call.args[2])
    if number >= 0:
        _transfer_to(store, call, selected_id(call, number), without_database(call.args[1]), False, True)


cdef void run_ew_move(Store store, Call* call) noexcept nogil:
    cdef int database = owning_instance(call.databases, call.args[2]) or database_of(call.args[2])
    _transfer_to(store, call, database, without_database(call.args[2]), False, True)
