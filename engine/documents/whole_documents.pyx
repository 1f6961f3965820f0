"""Whole documents; see whole_documents.pxd."""

from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memchr, memcmp, memmove

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.positions cimport Place, place_between, place_name
from everwrite.crdt.state cimport KIND_JSON, Element, element_has_increments, element_live, head_count
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.json.json_edits cimport put_json_runs, put_root_removals
from everwrite.types.json.json_format cimport (
    JSON_ARRAY, JSON_OBJECT, JSON_RUN, JSON_RUN_ARRAY_MIN, JSON_RUN_PATH_MAX, json_is_trace,
)
from everwrite.types.json.json_runs cimport json_runs_for, put_run_numbers
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, get_bytes, get_slice, get_u8,
    get_varint, put_bytes, put_slice, put_u8, put_varint, reader_left, reader_of, slice_equal, slice_of,
)
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status

from everwrite.errors import JsonError
from everwrite.types.json.json_text import decode_json, dump_json

cdef enum:
    # With these limits no name and no change can be too large.
    TEXT_BYTES_MAX = 1 << 20
    STORED_BYTES_MAX = 16 << 20
    NAME_BYTES_MAX = 127
    NESTING_MAX = 16
    VALUES_MAX = 256            # of an object that is written; the elements of a document that is read
    EXACT_DIGITS = 15           # that a double keeps
    INTEGER_DIGITS = 18


cdef struct Parser:
    const uint8_t* at
    const uint8_t* end
    Buffer name                 # of the current value's element
    Place place                 # of the items of every array


cdef struct Value:
    Slice parent                # its name without the depth and the last step
    Slice step
    Slice text
    uint64_t order
    int depth


cdef inline bint _is_plain(uint8_t byte) noexcept nogil:
    return c' ' <= byte < 0x7F and byte != c'"' and byte != c'\\'


# ---- writing ----


cdef inline uint8_t _peek(Parser* p) noexcept nogil:
    """The next byte that is no white space; 0 at the end."""
    while p.at < p.end and p.at[0] in b" \n\r\t":
        p.at += 1
    return p.at[0] if p.at < p.end else 0


cdef inline bint _take(Parser* p, uint8_t byte) noexcept nogil:
    cdef bint found = _peek(p) == byte
    p.at += found
    return found


cdef bint _skip_string(Parser* p) noexcept nogil:
    """From the opening quote to behind the closing one. Returns whether the string is whole, and all of it plain."""
    cdef const uint8_t* at = p.at + 1
    while at < p.end and _is_plain(at[0]):
        at += 1
    cdef bint plain = at < p.end and at[0] == c'"'
    while at < p.end and at[0] != c'"':
        at += 2 if at[0] == c'\\' and at + 1 < p.end else 1
    p.at = at + (at < p.end)
    return plain


cdef inline size_t _digits(Slice text, size_t at) noexcept nogil:
    cdef size_t end = at
    while end < text.size and c'0' <= text.data[end] <= c'9':
        end += 1
    return end - at


cdef bint _is_canonical(Slice token) noexcept nogil:
    """Whether a token is surely a literal or a number as `dump_json` writes it."""
    cdef size_t sign = token.size and token.data[0] == c'-', whole = _digits(token, sign), point = sign + whole
    if whole == 0:
        return (
            slice_equal(token, slice_of(b"true", 4)) or slice_equal(token, slice_of(b"false", 5))
            or slice_equal(token, slice_of(b"null", 4))
        )
    if token.data[sign] == c'0':
        return token.size == 1
    if point == token.size:
        return whole <= INTEGER_DIGITS
    cdef size_t decimals = _digits(token, point + 1)
    return (
        token.data[point] == c'.' and point + 1 + decimals == token.size and whole + decimals <= EXACT_DIGITS
        and (decimals == 1 or (decimals > 1 and token.data[token.size - 1] != c'0'))
    )


cdef int _put_normalized(Slice token, Buffer* into) noexcept with gil:
    try:
        value = decode_json(slice_bytes(token))
        if type(value) is not str and type(value) is not float:
            return Status.WOULD_BLOCK
        text = dump_json(value)
    except (JsonError, MemoryError):
        return Status.WOULD_BLOCK
    return put_bytes(into, <const char*>text, len(text))


cdef int _parse_scalar(Parser* p, Buffer* into) noexcept nogil:
    cdef const uint8_t* start = p.at
    cdef bint canonical
    if _peek(p) == c'"':
        canonical = _skip_string(p)
    else:
        while p.at < p.end and p.at[0] not in b",]} \n\r\t":
            p.at += 1
        canonical = _is_canonical(slice_of(start, p.at - start))
    return put_bytes(into, start, p.at - start) if canonical else _put_normalized(slice_of(start, p.at - start), into)


cdef int _parse_value(Keyspace keys, Parser* p, int depth, size_t step_at, uint64_t order) noexcept nogil:
    """Add the next value to the change. Its name is in `p.name`, with the last step from `step_at` on."""
    cdef uint8_t first = _peek(p)
    cdef bint container = first == JSON_OBJECT or first == JSON_ARRAY
    cdef Buffer* write = &keys.encoded
    cdef size_t step_size = p.name.size - step_at
    p.name.data[0], write.size = <uint8_t>depth, 0
    cdef int status = put_varint(write, order)
    if container:
        status = status or put_u8(write, first) or put_u8(write, _closing(first))
    else:
        status = status or _parse_scalar(p, write)
    status = status or put_element(keys, KIND_JSON, buffer_slice(&p.name), ELEMENT_WRITE, buffer_slice(write), 0, False)
    if keys.delta.size > STORED_BYTES_MAX:
        return Status.WOULD_BLOCK
    if status or not container:
        return status
    if depth == NESTING_MAX or step_size > NAME_BYTES_MAX:
        return Status.WOULD_BLOCK
    if depth:
        # In the names below it, the step is a slice.
        if put_u8(&p.name, 0):
            return Status.ERR_MEMORY
        memmove(p.name.data + step_at + 1, p.name.data + step_at, step_size)
        p.name.data[step_at] = <uint8_t>step_size
    if first == JSON_ARRAY and (status := _parse_numbers(keys, p, depth + 1)):
        return min(status, 0)
    p.at += 1
    return Status.OK if _take(p, _closing(first)) else _parse_children(keys, p, depth + 1, first)


cdef int _parse_numbers(Keyspace keys, Parser* p, int depth) noexcept nogil:
    """Add the array that begins here as runs: 1, 0 if it is no long array of numbers, or an error."""
    cdef Parser inside = p[0]
    inside.at += 1
    if not keys.writes_json_runs or p.name.size - 1 > JSON_RUN_PATH_MAX or _peek(&inside) not in b"-0123456789":
        return 0
    cdef const uint8_t* end = <const uint8_t*>memchr(p.at, c']', p.end - p.at)
    if end == NULL or end - p.at < 2 * JSON_RUN_ARRAY_MIN:
        return 0
    # Nesting must not reach the decoder unchecked.
    if memchr(inside.at, JSON_ARRAY, end - inside.at) or memchr(inside.at, JSON_OBJECT, end - inside.at):
        return 0
    p.name.data[0] = <uint8_t>depth
    cdef int status = _put_numbers(keys, p, slice_of(p.at, end + 1 - p.at))
    if status == 1:
        p.at = end + 1
    return status


cdef int _put_numbers(Keyspace keys, Parser* p, Slice array) noexcept with gil:
    try:
        runs = json_runs_for(decode_json(slice_bytes(array)))
        return put_json_runs(keys, slice_bytes(buffer_slice(&p.name)), &p.place, runs) or len(runs) != 0
    except JsonError:
        return 0
    except MemoryError:
        return Status.ERR_MEMORY


cdef inline uint8_t _closing(uint8_t container) noexcept nogil:
    return c'}' if container == JSON_OBJECT else c']'


cdef int _parse_member_name(Parser* p, uint64_t* hashes, size_t index) noexcept nogil:
    """Append a name to `p.name`. `hashes` are those of the object's names, to notice a repeated one."""
    cdef size_t i
    if index == VALUES_MAX or _peek(p) != c'"':
        return Status.WOULD_BLOCK
    cdef Slice name = slice_of(p.at + 1, 0)
    if not _skip_string(p):
        return Status.WOULD_BLOCK
    name.size = p.at - name.data - 1
    hashes[index] = hash64(name, 0)
    for i in range(index):
        if hashes[i] == hashes[index]:
            return Status.WOULD_BLOCK
    return put_bytes(&p.name, name.data, name.size) if _take(p, c':') else Status.WOULD_BLOCK


cdef int _parse_children(Keyspace keys, Parser* p, int depth, uint8_t container) noexcept nogil:
    cdef uint64_t hashes[VALUES_MAX]
    cdef size_t index = 0, step_at = p.name.size
    cdef int status = Status.OK
    while status == Status.OK and (index == 0 or _take(p, c',')):
        p.name.size = step_at
        status = put_u8(&p.name, container)
        if container == JSON_OBJECT:
            status = status or _parse_member_name(p, hashes, index)
        else:
            # The items of a new array are numbered from the first, so their count does not matter.
            status = status or place_name(&p.place, index, index + 1, &keys.encoded)
            status = status or put_bytes(&p.name, keys.encoded.data, keys.encoded.size)
        status = status or _parse_value(keys, p, depth, step_at, index if container == JSON_OBJECT else 0)
        index += 1
    return status or (Status.OK if _take(p, _closing(container)) else Status.WOULD_BLOCK)


cdef int op_document_set(Keyspace keys, Slice key, Slice text) noexcept nogil:
    cdef Parser p
    if text.size > TEXT_BYTES_MAX or keys.begin_as(key, KIND_JSON) < 0:
        return Status.WOULD_BLOCK
    p.at, p.end = text.data, text.data + text.size
    buffer_init(&p.name)
    cdef int status = delta_begin(keys) or put_root_removals(keys)
    status = status or place_between(empty_slice(), empty_slice(), keys.own_origin, keys.clock.last, &p.place)
    status = status or put_u8(&p.name, 0) or _parse_value(keys, &p, 0, 1, 0)
    buffer_free(&p.name)
    _peek(&p)
    return Status.WOULD_BLOCK if status or p.at != p.end else delta_end(keys)


# ---- reading ----


cdef int _copy_element(const Element* element, Slice name, Buffer* into) noexcept nogil:
    """Append an element's name and write as slices, if it has one write beside its traces, and no increments."""
    cdef Slice write = empty_slice()
    cdef size_t i, writes = 0
    for i in range(element.size):
        if not json_is_trace(element.dots[i].value):
            write = element.dots[i].value
            writes += 1
    if writes != 1 or (element.row_count and element_has_increments(element)):
        return Status.WOULD_BLOCK
    if into.size + name.size + write.size > STORED_BYTES_MAX:
        return Status.WOULD_BLOCK
    return put_slice(into, name) or put_slice(into, write)


cdef bint _resolve(Reader* copies, Value* value) noexcept nogil:
    """Fill in a value from the next copy of an element."""
    cdef Slice name = get_slice(copies)
    cdef Reader r = reader_of(get_slice(copies))
    value.order = get_varint(&r)
    value.text = get_bytes(&r, reader_left(&r))
    r = reader_of(name)
    value.depth = get_u8(&r)
    for _ in range(1, value.depth):
        get_slice(&r)
    value.parent, value.step = slice_of(name.data + 1, r.at - name.data - 1), slice_of(r.at, reader_left(&r))
    return (
        value.text.size != 0 and not r.failed and (value.depth == 0) == (value.step.size == 0)
        and value.step.size <= NAME_BYTES_MAX
    )


cdef inline bint _is_child(const Value* child, const Value* parent) noexcept nogil:
    cdef size_t above = parent.parent.size
    if child.depth != parent.depth + 1 or (child.step.data[0] == JSON_OBJECT) != (parent.text.data[0] == JSON_OBJECT):
        return False
    return parent.depth == 0 or (
        child.parent.size == above + 1 + parent.step.size
        and memcmp(child.parent.data + above + 1, parent.step.data, parent.step.size) == 0
        and memcmp(child.parent.data, parent.parent.data, above) == 0
    )


cdef int _put_member_name(Slice step, Buffer* text) noexcept nogil:
    cdef size_t i
    for i in range(1, step.size):
        if not _is_plain(step.data[i]):
            return Status.WOULD_BLOCK
    return put_u8(text, c'"') or put_bytes(text, step.data + 1, step.size - 1) or put_bytes(text, b'":', 2)


cdef int _put_text(const Value* values, size_t count, size_t index, Buffer* text) noexcept nogil:
    cdef const Value* value = &values[index]
    cdef uint8_t children[VALUES_MAX]
    cdef uint8_t container = value.text.data[0]
    cdef size_t i, at, found = 0
    if container == JSON_RUN:
        return put_run_numbers(value.text, text)
    if container != JSON_OBJECT and container != JSON_ARRAY:
        return put_bytes(text, value.text.data, value.text.size)
    for i in range(index + 1, count):
        if _is_child(&values[i], value):
            at, found = found, found + 1
            while container == JSON_OBJECT and at and values[children[at - 1]].order > values[i].order:
                children[at] = children[at - 1]
                at -= 1
            children[at] = <uint8_t>i
        elif found:
            break
    if found and values[children[0]].step.data[0] != values[children[found - 1]].step.data[0]:
        return Status.WOULD_BLOCK       # items may lie between those of the runs
    cdef int status = put_u8(text, container)
    for i in range(found):
        if i:
            status = status or put_u8(text, c',')
        if container == JSON_OBJECT:
            status = status or _put_member_name(values[children[i]].step, text)
        status = status or _put_text(values, count, children[i], text)
    return status or put_u8(text, _closing(container))


cdef int _copy_elements(Keyspace keys, Buffer* into) noexcept nogil:
    """Names and values do not outlast the cursor's next step."""
    cdef Walk walk
    cdef Slice name
    cdef int status = keys.walk_elements(KIND_JSON, &walk)
    walk.now_ms = live_elements_view(KIND_JSON)
    while status == Status.OK and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        status = walk_element(&walk, keys.lsm, &keys.element)
        if status == Status.OK and element_live(&keys.element):
            status = _copy_element(&keys.element, name, into)
    walk_free(&walk, keys.lsm)
    return status


cdef int op_document_get(Keyspace keys, Slice key, Buffer* text) noexcept nogil:
    cdef Value values[VALUES_MAX]
    cdef size_t count = 0
    cdef int status = keys.begin_as(key, KIND_JSON)
    if status <= 0 or head_count(&keys.head, KIND_JSON) > VALUES_MAX:
        return Status.WOULD_BLOCK if status else 0
    keys.encoded.size = 0
    status = _copy_elements(keys, &keys.encoded)
    cdef Reader copies = reader_of(buffer_slice(&keys.encoded))
    while status == Status.OK and reader_left(&copies):
        if count == VALUES_MAX or not _resolve(&copies, &values[count]):
            status = Status.WOULD_BLOCK
        count += 1
    status = status or (_put_text(values, count, 0, text) if count and values[0].depth == 0 else Status.WOULD_BLOCK)
    return status or 1
