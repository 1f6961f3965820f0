"""JSON documents in the table of kinds; see keys/data_type.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.state cimport MAX_KEY, MAX_VALUE, Element, ElementDot, Replacement, head_count
from everwrite.keys.data_type cimport DataType
from everwrite.keys.deltas cimport delta_begin, delta_end, put_removals
from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.json.json_changes cimport document_text, json_edited_values
from everwrite.types.json.json_conflicts cimport mark_json_losers, note_json_losers, put_json_edits
from everwrite.types.json.json_edits cimport op_json_write
from everwrite.types.json.json_format cimport (
    JSON_OBJECT, JSON_RUN_ITEMS, json_has_bit, json_is_trace, json_name_valid, json_order_of, json_text_of,
)
from everwrite.types.json.json_runs cimport RunMask, json_masks_of, json_run_is_gone, json_run_write
from everwrite.types.json.json_view cimport json_content, json_sliced, json_steps_of, put_json_written
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, get_slice, get_varint, reader_left, reader_of, slice_of, store_varint,
)


cdef class JsonType(DataType):
    """Its content is pairs of a location and a text, as `op_json_write` takes them."""

    name, redis_name, packed_max = "json", "ReJSON-RL", 128
    traits = "counters decimal positional indexed ranked large whole nested"
    rule = "JSON: per path, the newest write that no remove has seen, plus its increments"

    cdef bint name_fits(self, Slice name) noexcept nogil:
        return name.size <= MAX_KEY and json_name_valid(name)

    cdef bint value_fits(self, Slice value) noexcept nogil:
        return json_text_of(value).size != 0 and value.size <= MAX_VALUE

    cdef int has_ended(self, Keyspace keys) noexcept nogil:
        return json_run_is_gone(&keys.element)

    cdef int mark_losers(self, Keyspace keys) noexcept nogil:
        return mark_json_losers(keys)

    cdef int note_losers(self, Keyspace keys, const Change* change) noexcept nogil:
        return note_json_losers(keys, change)

    cdef int64_t footprint(self, const Element* element, Slice name) noexcept nogil:
        if json_run_write(element) == NULL:
            return DataType.footprint(self, element, name)
        # What the items that are left of the run would count as elements of their own.
        cdef Slice run = json_run_write(element).value
        cdef RunMask mask = json_masks_of(element)
        cdef int offset, left = 0, count = <int>min(json_order_of(run), <uint64_t>JSON_RUN_ITEMS)
        for offset in range(count):
            left += not json_has_bit(mask.removed, offset)
        # The text has two characters to a byte, and a comma for each item.
        return 15 * left + 2 * <int64_t>json_text_of(run).size * left // max(count, 1)

    cdef int64_t value_footprint(self, Slice value) noexcept nogil:
        return 16 + json_text_of(value).size

    cdef int put_value(self, const Element* element, Buffer* into) noexcept nogil:
        return put_json_written(element, into)

    cdef bint is_trace(self, Slice value) noexcept nogil:
        return json_is_trace(value)

    cdef int write_whole(self, Keyspace keys, Slice key, Reader* pairs) noexcept nogil:
        cdef Slice location, text
        cdef int status = keys.begin(key)
        if status > 0 and status != self.kind and head_count(&keys.head, self.kind):
            # A document that another type hides is as new as the content, or newer: it only has to show again.
            return min(delta_begin(keys) or put_removals(keys, self.kind) or delta_end(keys), 0) or 1
        status = min(status, 0) or 1
        while status > 0 and reader_left(pairs):
            location, text = get_slice(pairs), get_slice(pairs)
            status = op_json_write(keys, key, location, text)
        return status

    cdef int put_held(self, Keyspace keys, const Replacement* only, size_t limit, Buffer* into) noexcept nogil:
        return json_content(keys, only, limit, into)

    cdef int put_edits(self, Keyspace keys, const Change* change, Buffer* into) noexcept nogil:
        return put_json_edits(keys, change, into)

    cdef object value(self, Keyspace keys, int64_t bytes_max):
        return document_text(keys, bytes_max)

    cdef dict edited_values(self, Keyspace keys, const Change* change):
        return json_edited_values(keys, change)

    cdef bytes restamped_name(self, bytes name, restamper):
        if not name[0]:
            return name
        return self.name_of(tuple([
            step if step[0] == JSON_OBJECT else step[:1] + restamper.position(step[1:]) for step in json_steps_of(name)
        ]))

    cdef bytes restamped_value(self, const ElementDot* write, restamper):
        """It begins with its order among an object's members, which is a timestamp if it was added later."""
        cdef Reader r = reader_of(write.value)
        cdef uint8_t order[10]
        cdef size_t size = store_varint(order, restamper.timestamp(0, get_varint(&r)))
        return slice_bytes(slice_of(order, size)) + slice_bytes(slice_of(r.at, reader_left(&r)))

    cdef tuple path_of(self, bytes name):
        return tuple(json_steps_of(name))

    cdef bytes name_of(self, tuple path):
        *parents, last = path
        return b"".join([bytes([len(path)]), *[json_sliced(step) for step in parents], last])
