"""The sizes that `maxmemory` counts; see footprint.pxd."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.json_format cimport JSON_RUN_ITEMS, json_has_bit, json_order_of, json_text_of
from everwrite.crdt.scores cimport element_score
from everwrite.crdt.state cimport Element, Kind
from everwrite.crdt.stream_format cimport STREAM_ENTRY
from everwrite.types.json.json_runs cimport RunMask, json_masks_of, json_run_write
from everwrite.util.coding cimport Reader, Slice, get_slice, get_varint, reader_left, reader_of
from everwrite.util.decimals cimport parse_integer


cdef inline int64_t _integer_footprint(int64_t number) noexcept nogil:
    return 2 if -(1 << 15) <= number < 1 << 15 else 4 if -(1LL << 31) <= number < 1LL << 31 else 8


cdef int64_t _text_footprint(Slice text) noexcept nogil:
    cdef int64_t number
    return _integer_footprint(number) if parse_integer(text, &number) else <int64_t>text.size + 2


cdef int64_t _entry_footprint(Slice body) noexcept nogil:
    """Redis stores the field names of a stream once for many entries."""
    cdef Reader r = reader_of(body)
    cdef int64_t total = 8
    get_varint(&r)
    while reader_left(&r) and not r.failed:
        get_slice(&r)
        total += _text_footprint(get_slice(&r))
    return total


cdef int64_t _value_footprint(int kind, Slice value) noexcept nogil:
    cdef size_t i, used = 0
    if kind == Kind.KIND_STREAM:
        return _entry_footprint(value)
    if kind == Kind.KIND_JSON:
        return 16 + json_text_of(value).size
    if kind != Kind.KIND_HYPERLOGLOG:
        return _text_footprint(value)
    for i in range(value.size):
        used += value.data[i] != 0
    return min(2 * used, value.size)


cdef int64_t _run_footprint(const Element* element) noexcept nogil:
    """What the items that are left would count as elements of their own."""
    cdef Slice run = json_run_write(element).value
    cdef RunMask mask = json_masks_of(element)
    cdef int offset, left = 0, count = <int>min(json_order_of(run), <uint64_t>JSON_RUN_ITEMS)
    for offset in range(count):
        left += not json_has_bit(mask.removed, offset)
    # The text has two characters to a byte, and a comma for each item.
    return 15 * left + 2 * <int64_t>json_text_of(run).size * left // max(count, 1)


cdef int64_t element_footprint(int kind, const Element* element, Slice name) noexcept nogil:
    cdef int64_t size, total = 2
    cdef double score
    cdef size_t i
    if kind == Kind.KIND_SET:
        return _text_footprint(name)
    if kind == Kind.KIND_SORTED_SET:
        score = element_score(element)
        size = _integer_footprint(<int64_t>score) if -1e18 < score < 1e18 and score == <int64_t>score else 8
        return _text_footprint(name) + size
    if kind == Kind.KIND_STREAM and name.data[0] != STREAM_ENTRY:
        return 256
    if kind == Kind.KIND_JSON and json_run_write(element) != NULL:
        return _run_footprint(element)
    # Of concurrent writes only one shows, except in a multi-value register and among unfolded bit writes.
    for i in range(element.size):
        size = _value_footprint(kind, element.dots[i].value)
        total = total + size if kind == Kind.KIND_MULTI or kind == Kind.KIND_BITS else max(total, size)
    return total + _text_footprint(name) if kind == Kind.KIND_MAP else total


cdef int64_t table_footprint(int kind, uint64_t count) noexcept nogil:
    if kind == Kind.KIND_SORTED_SET:
        return 64 * count if count > 128 else 0
    return 24 * count if count > 512 and (kind == Kind.KIND_SET or kind == Kind.KIND_MAP) else 0
