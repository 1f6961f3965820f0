"""Runs of numbers in JSON arrays; see json_runs.pxd."""

cimport cython
from libc.math cimport isfinite
from libc.stdint cimport uint8_t
from libc.string cimport memchr, memcpy, memset

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.element_cursor cimport find_element
from everwrite.crdt.positions cimport Place, Segment, place_name
from everwrite.crdt.state cimport KIND_JSON, Element, ElementDot, element_free, element_init, head_count
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.lsm cimport Pin, pin_init, pin_release
from everwrite.types.json.json_format cimport (
    JSON_ARRAY, JSON_BITMAP_BYTES, JSON_MASK, JSON_RUN, JSON_RUN_ARRAY_MAX, JSON_RUN_ARRAY_MIN, JSON_RUN_ITEMS,
    json_has_bit, json_last_step, json_order_of, json_tag_of, json_text_of, json_written_item,
)
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_reserve, buffer_slice, put_u8, put_varint, slice_of,
)
from everwrite.util.status cimport Status

from everwrite.errors import JsonError
from everwrite.types.json.json_text import decode_json, dump_json

cdef enum:
    RUN_COMMA = 10
    RUN_PADDING = 15

# A run stores each character of its text in four bits.
cdef const char* RUN_ALPHABET = b"0123456789,.-e+ "
cdef uint8_t _run_codes[256]
cdef uint8_t _run_pairs[256][2]


cdef void _fill_run_tables() noexcept nogil:
    cdef int i
    for i in range(256):
        _run_codes[<uint8_t>RUN_ALPHABET[i & 15]] = i & 15
        _run_pairs[i][0], _run_pairs[i][1] = RUN_ALPHABET[i >> 4], RUN_ALPHABET[i & 15]


_fill_run_tables()


@cython.final
cdef class JsonRun:
    """A run, as it was when it was read."""

    cdef bint selects(self, Slice step) noexcept:
        cdef Segment item
        return (
            json_written_item(step, &item) and item.index - self.segment.index < JSON_RUN_ITEMS
            and item.opened == self.segment.opened and item.origin == self.segment.origin
            and memchr(self.offsets, <int>(item.index - self.segment.index), self.size) != NULL
        )

    cdef bytes item_step(self, int at):
        return _run_item_step(bytes_slice(self.first), self.offsets[at])

    cdef bytes item_text(self, int at):
        if self.texts is None:
            self.texts = _checked_items(_run_numbers(self.text).split(b","), self.count)
        return self.texts[self.offsets[at]]

    cdef list numbers(self):
        cdef list values = _checked_items(decode_json(b"[" + _run_numbers(self.text) + b"]"), self.count)
        cdef int at
        return values if self.size == self.count else [values[self.offsets[at]] for at in range(self.size)]


cdef list _checked_items(list items, int count):
    if len(items) != count:
        raise JsonError(f"invalid JSON: a stored run has {len(items)} numbers instead of {count}")
    return items


cdef JsonRun json_run_of(const Element* element, bytes step, bint counted):
    cdef const ElementDot* write = json_run_write(element)
    cdef JsonRun run = JsonRun.__new__(JsonRun)
    run.first, run.text = step, slice_bytes(json_text_of(write.value))
    json_written_item(bytes_slice(step), &run.segment)
    run.count = <int>min(json_order_of(write.value), <size_t>JSON_RUN_ITEMS)
    run.size = _select_items(element, run.count, counted, run.offsets)
    return run


cdef int _select_items(const Element* element, int count, bint counted, uint8_t* offsets) noexcept nogil:
    cdef RunMask mask = json_masks_of(element)
    cdef int offset, size = 0
    for offset in range(count):
        offsets[size] = <uint8_t>offset
        size += not json_has_bit(mask.removed, offset) and (counted or not json_has_bit(mask.counted, offset))
    return size


cdef const ElementDot* json_run_write(const Element* element) noexcept nogil:
    cdef size_t i
    for i in range(element.size):
        if json_tag_of(element.dots[i].value) == JSON_RUN:
            return &element.dots[i]
    return NULL


# ---- text ----


cdef list json_runs_for(items):
    if not JSON_RUN_ARRAY_MIN <= len(items) <= JSON_RUN_ARRAY_MAX:
        return []
    cdef list numbers = list(items), runs = []
    cdef Py_ssize_t at
    cdef Buffer value
    for at, item in enumerate(numbers):
        if isinstance(item, float) and isfinite(item):
            if type(item) is not float:
                numbers[at] = float(item)
        elif type(item) is not int or not -0x8000000000000000 <= item <= 0xFFFFFFFFFFFFFFFF:
            return []
    buffer_init(&value)
    try:
        for at in range(0, len(numbers), <Py_ssize_t>JSON_RUN_ITEMS):
            run = numbers[at : at + <Py_ssize_t>JSON_RUN_ITEMS]
            text, value.size = dump_json(run), 0
            if put_varint(&value, len(run)) or put_u8(&value, JSON_RUN) or _put_run_codes(bytes_slice(text), &value):
                raise MemoryError("out of memory")
            runs.append(slice_bytes(buffer_slice(&value)))
    finally:
        buffer_free(&value)
    return runs


cdef int _put_run_codes(Slice array, Buffer* into) noexcept nogil:
    """Encode the compact text of an array, without its brackets."""
    cdef size_t i, size = (array.size - 1) // 2
    if buffer_reserve(into, size) < 0:
        return Status.ERR_MEMORY
    cdef uint8_t* codes = into.data + into.size
    for i in range(size):
        codes[i] = _run_codes[array.data[2 * i + 1]] << 4 | _run_codes[array.data[2 * i + 2]]
    if array.size % 2:
        codes[size - 1] |= RUN_PADDING
    into.size += size
    return Status.OK


cdef int put_run_numbers(Slice text, Buffer* into) noexcept nogil:
    cdef size_t i, size = text.size - 1
    if buffer_reserve(into, 2 * size) < 0:
        return Status.ERR_MEMORY
    cdef uint8_t* numbers = into.data + into.size
    for i in range(size):
        memcpy(numbers + 2 * i, _run_pairs[text.data[1 + i]], 2)
    into.size += 2 * size - (size != 0 and text.data[size] & 15 == RUN_PADDING)
    return Status.OK


cdef bytes _run_numbers(bytes text):
    cdef Buffer numbers
    buffer_init(&numbers)
    try:
        if put_run_numbers(bytes_slice(text), &numbers):
            raise MemoryError("out of memory")
        return slice_bytes(buffer_slice(&numbers))
    finally:
        buffer_free(&numbers)


cdef int _put_run_item(Slice text, int offset, Buffer* into) noexcept nogil:
    cdef size_t i
    cdef int code
    for i in range(2, 2 * text.size):
        code = text.data[i // 2] & 15 if i % 2 else text.data[i // 2] >> 4
        offset -= code == RUN_COMMA
        if offset < 0 or code == RUN_PADDING:
            break
        if offset == 0 and code != RUN_COMMA and put_u8(into, RUN_ALPHABET[code]):
            return Status.ERR_MEMORY
    return Status.OK


# ---- masks ----


cdef void json_add_mask(RunMask* mask, Slice value) noexcept nogil:
    cdef Slice text = json_text_of(value)
    cdef int i
    if text.size == 1 + sizeof(RunMask) and text.data[0] == JSON_MASK:
        for i in range(JSON_BITMAP_BYTES):
            mask.removed[i] |= text.data[1 + i]
            mask.counted[i] |= text.data[1 + JSON_BITMAP_BYTES + i]


cdef RunMask json_masks_of(const Element* element) noexcept nogil:
    cdef RunMask mask
    cdef size_t i
    memset(&mask, 0, sizeof(mask))
    for i in range(element.size):
        json_add_mask(&mask, element.dots[i].value)
    return mask


cdef bint json_run_is_gone(const Element* element) noexcept nogil:
    return element.size and json_tag_of(element.dots[0].value) == JSON_MASK and json_run_write(element) == NULL


# ---- names ----


cdef int _put_sibling(Slice name, size_t step_at, const Segment* segment, uint8_t tag, Buffer* into) noexcept nogil:
    """`name` with another tag in its last step, and with the index of `segment`, which was read from that step."""
    cdef Place place
    place.path = slice_of(name.data, step_at + 1 + segment.item)
    place.group_size, place.on_left, place.since = 0, False, 0
    if place_name(&place, segment.index, segment.index + 1, into):
        return Status.ERR_MEMORY
    into.data[step_at] = tag
    return Status.OK


cdef bytes _run_item_step(Slice run, int offset):
    cdef Segment segment
    cdef Buffer step
    if not json_written_item(run, &segment):
        raise JsonError("invalid JSON: a stored run has no position")
    segment.index += offset
    buffer_init(&step)
    try:
        if _put_sibling(run, 0, &segment, JSON_ARRAY, &step):
            raise MemoryError("out of memory")
        return slice_bytes(buffer_slice(&step))
    finally:
        buffer_free(&step)


cdef int json_run_name(Slice item, Buffer* into) noexcept nogil:
    cdef Slice step = json_last_step(item)
    cdef size_t step_at = item.size - step.size
    cdef Segment segment
    if not (step.size and step.data[0] == JSON_ARRAY and json_written_item(step, &segment)):
        return 0
    cdef int offset = segment.index % JSON_RUN_ITEMS
    segment.index -= offset
    return _put_sibling(item, step_at, &segment, JSON_RUN, into) or offset + 1


# ---- implied writes ----


cdef int json_implied_write(Keyspace keys, Slice name, Dot* dot, Buffer* text) noexcept nogil:
    cdef Buffer run, entry
    cdef Element element
    cdef Pin pin
    buffer_init(&run)
    buffer_init(&entry)
    element_init(&element)
    pin_init(&pin)
    # The count is 0 while the entries of a cleared document remain.
    cdef int found = json_run_name(name, &run) if head_count(&keys.head, KIND_JSON) else 0
    cdef int offset = found - 1
    if found > 0:
        found = find_element(
            keys.lsm, keys.loaded_key(), &keys.head, KIND_JSON, buffer_slice(&run), &entry, &pin, &element
        )
    if found > 0:
        found = _read_implied(&element, offset, dot, text)
    pin_release(&pin)
    element_free(&element)
    buffer_free(&entry)
    buffer_free(&run)
    return found


cdef int _read_implied(const Element* run, int offset, Dot* dot, Buffer* text) noexcept nogil:
    cdef const ElementDot* write = json_run_write(run)
    cdef RunMask mask = json_masks_of(run)
    if write == NULL or <size_t>offset >= json_order_of(write.value) or json_has_bit(mask.removed, offset):
        return 0
    dot[0] = write.dot
    return 1 if text == NULL else _put_run_item(json_text_of(write.value), offset, text) or 1
