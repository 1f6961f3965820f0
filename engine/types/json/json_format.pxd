"""The names and values of a JSON document's elements. docs/internals/formats/json.md shows the bytes.

Every value of a document, scalar or container, is one element. Its name is its depth and the steps from the root, so
the children of a container are adjacent, and a subtree is one range of names for each depth. A long array of
numbers has runs in place of its items; see types/json/json_runs.pxd.
"""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.positions cimport Segment, position_valid, segment_next
from everwrite.util.coding cimport Reader, Slice, get_slice, get_u8, get_varint, reader_left, reader_of, slice_of

cdef enum:
    JSON_DEPTH_MAX = 128            # nested containers
    JSON_VALUES_MAX = 1000000       # of a document
    JSON_TEXT_MAX = 32 << 20        # bytes of one input, and of one string
    # The first byte of a step is that of its container's text.
    JSON_OBJECT = 0x7B
    JSON_ARRAY = 0x5B
    JSON_RUN = 0x23                 # begins a run's step and its text
    JSON_MASK = 0x21                # begins a mask's text
    JSON_RUN_ITEMS = 256            # an edit copies one run in the memtable, so runs are short
    JSON_BITMAP_BYTES = 32
    # The arrays that are written as runs. Finding an item reads all runs of its array.
    JSON_RUN_ARRAY_MIN = 64
    JSON_RUN_ARRAY_MAX = 8192
    JSON_RUN_PATH_MAX = 255         # no renumbering moves an item with so short a path


cdef inline bint json_written_item(Slice step, Segment* segment) noexcept nogil:
    """Whether a step has a position that the write of a whole array can give. `segment` is then its only one."""
    cdef Slice position = slice_of(step.data + 1, step.size - 1)
    return (
        segment_next(position, 0, segment) == 1 and segment_next(position, segment.end, segment) == 0
        and not segment.on_left and segment.timestamp == segment.opened
    )


cdef inline bint json_step_valid(Slice step) noexcept nogil:
    if step.size and step.data[0] == JSON_ARRAY:
        return position_valid(slice_of(step.data + 1, step.size - 1))
    return step.size != 0 and step.data[0] == JSON_OBJECT


cdef inline bint json_name_valid(Slice name) noexcept nogil:
    cdef Reader r = reader_of(name)
    cdef Segment segment
    cdef int _i, depth = get_u8(&r)
    if depth == 0 or depth > JSON_DEPTH_MAX:
        return depth == 0 and name.size == 1
    for _i in range(depth - 1):
        if not json_step_valid(get_slice(&r)) or r.failed:
            return False
    cdef Slice last = slice_of(r.at, reader_left(&r))
    if last.size and last.data[0] == JSON_RUN:
        return json_written_item(last, &segment) and segment.index % JSON_RUN_ITEMS == 0
    return json_step_valid(last)


cdef inline Slice json_last_step(Slice name) noexcept nogil:
    """Empty for the root."""
    cdef Reader r = reader_of(name)
    cdef int _i, depth = get_u8(&r)
    for _i in range(depth - 1):
        get_slice(&r)
    return slice_of(r.at, 0 if r.failed else reader_left(&r))


cdef inline bint json_is_run(Slice name) noexcept nogil:
    cdef Slice step = json_last_step(name)
    return step.size and step.data[0] == JSON_RUN


cdef inline uint64_t json_order_of(Slice value) noexcept nogil:
    """The order of a write; for a run, the number of its items."""
    cdef Reader r = reader_of(value)
    return get_varint(&r)


cdef inline Slice json_text_of(Slice value) noexcept nogil:
    """A write without its order: a scalar's JSON text, `{}` or `[]`, or a trace. Empty if it is malformed."""
    cdef Reader r = reader_of(value)
    get_varint(&r)
    return slice_of(r.at, 0 if r.failed else reader_left(&r))


cdef inline uint8_t json_tag_of(Slice value) noexcept nogil:
    """The first byte of a write's text, or 0."""
    cdef Slice text = json_text_of(value)
    return text.data[0] if text.size else 0


cdef inline bint json_has_bit(const uint8_t* bitmap, int offset) noexcept nogil:
    return bitmap[offset >> 3] >> (offset & 7) & 1


cdef inline uint8_t json_container_of(Slice value) noexcept nogil:
    """JSON_OBJECT or JSON_ARRAY for a container or a trace of one, else 0."""
    cdef Slice text = json_text_of(value)
    return text.data[0] if text.size and (text.data[0] == JSON_OBJECT or text.data[0] == JSON_ARRAY) else 0


cdef inline bint json_is_trace(Slice value) noexcept nogil:
    """Whether a write only records an edit inside a container, to keep that from a concurrent delete."""
    return json_text_of(value).size == 1 and json_container_of(value) != 0
