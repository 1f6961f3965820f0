"""DUMP and RESTORE of strings, lists, sets, sorted sets and hashes without field TTLs.

Every other value, and every request that is malformed or very large, goes to the handlers of dumping.py.
"""

from libc.stdint cimport INT64_MAX, int8_t, int16_t, int32_t, int64_t, uint8_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp

from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.scores cimport SCORE_SIZE, element_score, score_bits, score_of_bits, store_score
from everwrite.crdt.state cimport KIND_LAST, MAX_KEY, head_count
from everwrite.keys.generic cimport op_clear, op_expire_at, op_type
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.scans cimport Elements, elements_close, elements_next, elements_open
from everwrite.replica.rewriting cimport Content, content_free, content_init, op_create
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.replacing cimport end_replacement
from everwrite.server.commands.handlers.store_calls cimport run_python
from everwrite.server.commands.rdb.kernels cimport (
    LISTPACK_END, LISTPACK_ITEM, RDB_DIGITS_MAX, RDB_LENGTH_BYTES_MAX, crc64_of, listpack_next, listpack_open,
    lzf_expand, store_rdb_length,
)
from everwrite.server.commands.resp.dispatch cimport Call, note_lookup
from everwrite.server.commands.resp.replies cimport is_word, reply_status
from everwrite.server.commands.resp.resp cimport read_double, reply_bulk, reply_ok
from everwrite.types.strings.strings cimport op_get
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_reserve, buffer_slice, empty_slice, get_bytes, get_slice,
    get_u8, get_u16, get_u32, get_u64, load_u32_big, load_u64, put_bytes, put_slice, put_u8, put_u16, put_u64,
    reader_left, reader_of, slice_of,
)
from everwrite.util.decimals cimport parse_integer, write_decimal
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status

from everwrite.server.commands.rdb.values import REDIS_VERSION_MAX, Encoding
from everwrite.server.commands.rdb.writer import version_of
from everwrite.types.table import KIND_NUMBERS

cdef enum:
    PAYLOAD_FOOTER_BYTES = 10           # the RDB version and the checksum
    SHORTCUT_BYTES_MAX = 32 << 20       # of a value; far below `dumping.RESTORED_BYTES_MAX`
    SHORTCUT_ITEMS_MAX = 1 << 19
    PUSHED_AT_ONCE = 1024
    PACKED_LIST_NODE = 2

cdef enum PayloadLayout:
    LAYOUT_OTHER = 0
    LAYOUT_STRING = 1
    LAYOUT_COUNTED = 2          # the number of elements, then their strings and binary scores
    LAYOUT_LISTPACK = 3
    LAYOUT_QUICKLIST = 4        # the number of listpacks, then each behind its kind of node


cdef struct PayloadForm:
    int kind
    int layout


cdef struct Decoding:
    Reader source
    Content content
    size_t items                # names, values and scores so far
    Buffer expanded             # the last compressed string
    uint8_t digits[<int>RDB_DIGITS_MAX]


cdef PayloadForm payload_forms[256]         # by type byte
cdef int dumped_encodings[KIND_LAST + 1]    # by kind: the type byte; -1: dumping.py has to do it
cdef int dumped_version = version_of(Encoding.HASH), restored_version_max = REDIS_VERSION_MAX


cdef int _fill_payload_forms() except -1:
    cdef int kind
    for kind in range(KIND_LAST + 1):
        dumped_encodings[kind] = -1
    for name, plain, layout, packed, packed_layout in (
        ("string", Encoding.STRING, LAYOUT_STRING, Encoding.STRING, LAYOUT_STRING),
        ("sequence", Encoding.LIST, LAYOUT_COUNTED, Encoding.LIST_QUICKLIST_2, LAYOUT_QUICKLIST),
        ("set", Encoding.SET, LAYOUT_COUNTED, Encoding.SET_LISTPACK, LAYOUT_LISTPACK),
        ("sorted set", Encoding.ZSET_2, LAYOUT_COUNTED, Encoding.ZSET_LISTPACK, LAYOUT_LISTPACK),
        ("map", Encoding.HASH, LAYOUT_COUNTED, Encoding.HASH_LISTPACK, LAYOUT_LISTPACK),
    ):
        kind = KIND_NUMBERS[name]
        dumped_encodings[kind] = plain
        payload_forms[<int>plain] = PayloadForm(kind, layout)
        payload_forms[<int>packed] = PayloadForm(kind, packed_layout)
    return 0


_fill_payload_forms()


cdef inline bint _has_pairs(int kind) noexcept nogil:
    """Whether an element is two items: a name, and a value or score."""
    return TRAITS[kind].named and TRAITS[kind].value_bytes != 0


# ---- DUMP ----


cdef inline int _put_rdb_length(Buffer* into, uint64_t number) noexcept nogil:
    if buffer_reserve(into, RDB_LENGTH_BYTES_MAX) < 0:
        return Status.ERR_MEMORY
    into.size += store_rdb_length(into.data + into.size, number)
    return Status.OK


cdef inline int _put_rdb_string(Buffer* into, Slice text) noexcept nogil:
    return _put_rdb_length(into, text.size) or put_bytes(into, text.data, text.size)


cdef int _dump_elements(Keyspace keys, Slice key, int kind, Buffer* into) noexcept nogil:
    """1; 0 if the key has just expired or is too large; or an error."""
    cdef Elements* it
    cdef Slice name, value
    cdef int status = elements_open(keys, key, kind, &it)
    cdef uint64_t left = head_count(&keys.head, kind)
    cdef int failed = _put_rdb_length(into, left)
    while status > 0 and left and not failed and (status := elements_next(keys, it, &name, &value)) > 0:
        if into.size + value.size > SHORTCUT_BYTES_MAX:
            status = 0
            break
        if TRAITS[kind].named:
            failed = _put_rdb_string(into, name)
        if TRAITS[kind].scored:
            failed |= put_u64(into, score_bits(element_score(&it.element)))
        elif TRAITS[kind].value_bytes:
            failed |= _put_rdb_string(into, value)
        left -= 1
    elements_close(keys, it)
    return Status.ERR_MEMORY if failed else status


cdef void run_dump(Store store, Call* call) noexcept nogil:
    cdef Buffer* payload = call.scratch
    cdef Slice value
    cdef int kind = op_type(store.keyspace, call.args[1]), status = min(kind, 0)
    if kind > 0 and dumped_encodings[kind] >= 0 and not store.keyspace.head.field_deadline:
        if put_u8(payload, <uint8_t>dumped_encodings[kind]):
            status = Status.ERR_MEMORY
        elif not TRAITS[kind].whole:
            status = _dump_elements(store.keyspace, call.args[1], kind, payload)
        elif op_get(store.keyspace, call.args[1], &value) > 0:
            status = _put_rdb_string(payload, value) or 1
    if status > 0 and (put_u16(payload, dumped_version) or put_u64(payload, crc64_of(buffer_slice(payload), 0))):
        status = Status.ERR_MEMORY
    if status < 0:
        reply_status(call.reply, status)
    elif status == 0:
        payload.size = 0
        run_python(store, call)
    else:
        note_lookup(call, True)
        reply_bulk(call.reply, buffer_slice(payload))


# ---- decoding: False leaves the payload to dumping.py ----


cdef uint64_t _rdb_length_from(Reader* source, int first) noexcept nogil:
    cdef Slice number
    if first < 0x40:
        return first
    if first < 0x80:
        return (first & 63) << 8 | get_u8(source)
    number = get_bytes(source, 4)
    source.failed |= first != 0x80
    return 0 if source.failed else load_u32_big(number.data)


cdef inline uint64_t _get_rdb_length(Reader* source) noexcept nogil:
    return _rdb_length_from(source, get_u8(source))


cdef bint _get_rdb_string(Decoding* d, Slice* text) noexcept nogil:
    """The text is valid until the next call."""
    cdef Reader* source = &d.source
    cdef int first = get_u8(source)
    cdef int64_t number
    cdef uint64_t compressed, size
    if first < 0xC0:
        text[0] = get_bytes(source, _rdb_length_from(source, first))
    elif first < 0xC3:
        if first == 0xC0:
            number = <int8_t>get_u8(source)
        elif first == 0xC1:
            number = <int16_t>get_u16(source)
        else:
            number = <int32_t>get_u32(source)
        text[0] = slice_of(d.digits, write_decimal(d.digits, number))
    else:
        compressed = _get_rdb_length(source)
        size = _get_rdb_length(source)
        if first != 0xC3 or size > SHORTCUT_BYTES_MAX or buffer_reserve(&d.expanded, size) < 0:
            return False
        text[0] = slice_of(d.expanded.data, size)
        source.failed |= not lzf_expand(get_bytes(source, compressed), d.expanded.data, size)
    return not source.failed


cdef bint _add_score(Decoding* d, double score) noexcept nogil:
    cdef uint8_t stored[SCORE_SIZE]
    store_score(stored, score)
    d.items += 1
    return score == score and put_slice(&d.content.elements, slice_of(stored, SCORE_SIZE)) == 0


cdef bint _add_item(Decoding* d, Slice item) noexcept nogil:
    """Append the next name, value or score as `Content` has it."""
    cdef Buffer* elements = &d.content.elements
    cdef int kind = d.content.kind
    cdef bint is_value = _has_pairs(kind) and d.items % 2
    cdef double score = 0
    if elements.size + item.size > SHORTCUT_BYTES_MAX or d.items >= SHORTCUT_ITEMS_MAX:
        return False
    if is_value and TRAITS[kind].scored:
        return read_double(item, &score) and _add_score(d, score)
    d.items += 1
    if is_value:
        return put_slice(elements, item) == 0
    if not TRAITS[kind].named:
        return (put_slice(elements, empty_slice()) or put_slice(elements, item)) == 0
    if item.size > MAX_KEY or put_slice(elements, item):
        return False
    return _has_pairs(kind) or put_slice(elements, empty_slice()) == 0


cdef bint _add_string(Decoding* d) noexcept nogil:
    cdef Slice text
    return _get_rdb_string(d, &text) and _add_item(d, text)


cdef bint _add_listpack(Decoding* d) noexcept nogil:
    cdef uint8_t digits[RDB_DIGITS_MAX]
    cdef Reader entries
    cdef Slice item
    cdef int step
    if not (_get_rdb_string(d, &item) and listpack_open(item, &entries)):
        return False
    while (step := listpack_next(&entries, digits, &item)) == LISTPACK_ITEM:
        if not _add_item(d, item):
            return False
    return step == LISTPACK_END


cdef bint _add_counted(Decoding* d, int layout) noexcept nogil:
    """One element, or one node of a list."""
    if layout == LAYOUT_QUICKLIST:
        return _get_rdb_length(&d.source) == PACKED_LIST_NODE and _add_listpack(d)
    if not _add_string(d):
        return False
    if TRAITS[d.content.kind].scored:
        return _add_score(d, score_of_bits(get_u64(&d.source)))
    return not _has_pairs(d.content.kind) or _add_string(d)


cdef bint _has_distinct_names(Slice elements, size_t count, uint64_t seed) noexcept nogil:
    """Also False for two names with the same hash."""
    cdef Reader pairs = reader_of(elements)
    cdef size_t at, slots = 4
    cdef uint64_t mark
    cdef bint distinct = True
    while slots < 2 * count:
        slots *= 2
    cdef uint64_t* marks = <uint64_t*>calloc(slots, sizeof(uint64_t))
    if marks == NULL:
        return False
    while distinct and reader_left(&pairs):
        mark = hash64(get_slice(&pairs), seed) | 1
        get_slice(&pairs)
        at = (mark >> 1) & (slots - 1)
        while marks[at] and marks[at] != mark:
            at = (at + 1) & (slots - 1)
        distinct, marks[at] = marks[at] == 0, mark
    free(marks)
    return distinct


cdef bint _decode_payload(Decoding* d, Slice payload, uint64_t seed) noexcept nogil:
    cdef Slice text
    cdef uint64_t left
    if not PAYLOAD_FOOTER_BYTES < payload.size <= SHORTCUT_BYTES_MAX:
        return False
    cdef PayloadForm form = payload_forms[payload.data[0]]
    cdef const uint8_t* footer = payload.data + payload.size - PAYLOAD_FOOTER_BYTES
    if form.layout == LAYOUT_OTHER or (footer[0] | footer[1] << 8) > restored_version_max:
        return False
    if load_u64(footer + 2) != crc64_of(slice_of(payload.data, payload.size - 8), 0):
        return False
    d.source = reader_of(slice_of(payload.data + 1, payload.size - 1 - PAYLOAD_FOOTER_BYTES))
    d.content.kind = form.kind
    if form.layout == LAYOUT_STRING:
        # Redis stores a HyperLogLog as a string.
        if not _get_rdb_string(d, &text) or (text.size >= 4 and memcmp(text.data, b"HYLL", 4) == 0):
            return False
        d.source.failed = not _add_item(d, text)
    elif form.layout == LAYOUT_LISTPACK:
        d.source.failed = not _add_listpack(d)
    else:
        left = _get_rdb_length(&d.source)
        while left and not d.source.failed:
            if not _add_counted(d, form.layout):
                return False
            left -= 1
    if d.source.failed or reader_left(&d.source) or d.items == 0 or (_has_pairs(form.kind) and d.items % 2):
        return False
    return not TRAITS[form.kind].named or _has_distinct_names(
        buffer_slice(&d.content.elements), d.items >> _has_pairs(form.kind), seed
    )


# ---- RESTORE ----


cdef bint _restore_arguments(Store store, Call* call, int64_t* expiry_ms) noexcept nogil:
    """Whether the arguments are valid, and the key may be written."""
    cdef bint replaces = False, absolute = False
    cdef size_t i
    for i in range(4, call.count):
        if is_word(call.args[i], b"REPLACE"):
            replaces = True
        elif is_word(call.args[i], b"ABSTTL"):
            absolute = True
        else:
            return False
    if not parse_integer(call.args[2], expiry_ms) or not 0 <= expiry_ms[0] <= INT64_MAX // 2:
        return False
    if expiry_ms[0] and not absolute:
        expiry_ms[0] += store.clock.now_ms()
    return replaces or op_type(store.keyspace, call.args[1]) == 0


cdef int _push_items(Store store, Slice key, Slice elements) noexcept nogil:
    cdef Slice items[PUSHED_AT_ONCE]
    cdef Reader pairs = reader_of(elements)
    cdef size_t count
    cdef int64_t length = 0
    while length >= 0 and reader_left(&pairs):
        count = 0
        while count < PUSHED_AT_ONCE and reader_left(&pairs):
            get_slice(&pairs)
            items[count] = get_slice(&pairs)
            count += 1
        length = store.deques.push(key, True, items, count)
    return <int>min(length, 0)


cdef int _write_restored(Store store, Call* call, Content* content, int64_t expiry_ms) noexcept nogil:
    cdef Slice key = call.args[1]
    cdef uint64_t after = store.keyspace.last_timestamp()
    cdef int status = op_clear(store.keyspace, key)
    if status >= 0 and TRAITS[content.kind].positional:
        status = _push_items(store, key, buffer_slice(&content.elements))
    elif status >= 0:
        status = op_create(store, key, content)
    if status >= 0 and expiry_ms > store.clock.now_ms():
        status = op_expire_at(store.keyspace, key, expiry_ms)
    elif status >= 0 and expiry_ms:
        status = op_clear(store.keyspace, key)
    return status if status < 0 else end_replacement(store, call, key, after)


cdef void run_restore(Store store, Call* call) noexcept nogil:
    cdef Decoding d
    cdef int64_t expiry_ms = 0
    cdef int status = Status.OK
    d.items = 0
    content_init(&d.content)
    buffer_init(&d.expanded)
    cdef bint plain = (
        _restore_arguments(store, call, &expiry_ms) and _decode_payload(&d, call.args[3], store.keyspace.lsm.seed)
    )
    buffer_free(&d.expanded)
    if plain:
        status = _write_restored(store, call, &d.content, expiry_ms)
    content_free(&d.content)
    if not plain:
        run_python(store, call)
    elif status < 0:
        call.aborted = True
        reply_status(call.reply, status)
    else:
        reply_ok(call.reply)
