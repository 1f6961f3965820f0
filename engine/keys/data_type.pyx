"""The default operations of a data type; see data_type.pxd."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.join cimport Seen
from everwrite.crdt.kind_traits cimport TRAITS, KindFormat
from everwrite.crdt.state cimport SHOWN_BYTES, Element, ElementDot, Replacement, show_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ranks cimport rank_note
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Buffer, Reader, Slice, put_slice
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status


cdef class DataType(KindFormat):
    """A row of the table of kinds."""

    name = ""           # in the embedded API and in backups; empty for a part of another type
    event_name = ""     # in the change feed and in reports, if it differs
    redis_name = ""     # the reply of TYPE, if it differs from that
    rule = ""           # how `why` explains its merge
    unit = "elements"   # what `why` counts
    sketch = ""         # what people call a type that does not keep its items
    foreign = ()        # of a sketch that Redis stores in another way: its module, and the prefix of its commands
    traits = ""         # flags of `KindTraits`, which also describes the next two
    value_bytes = -1
    packed_max = 0
    name_bytes = -1     # the most that a name in its content has; -1: `name_fits` decides
    part_of = 0         # the kind of that other type

    cdef int before_join(self, Keyspace keys, bint live, const Seen* seen) noexcept nogil:
        return Status.OK

    cdef int has_ended(self, Keyspace keys) noexcept nogil:
        return 0

    cdef int mark_losers(self, Keyspace keys) noexcept nogil:
        return Status.OK

    cdef int reindex(self, Keyspace keys, bint live) noexcept nogil:
        if TRAITS[self.kind].positional and live != keys.order.listed_before:
            return rank_note(keys, self.kind, keys.name, 1 if live else -1)
        return Status.OK

    cdef int after_removal(self, Keyspace keys, Slice name) noexcept nogil:
        return Status.OK

    cdef int note_losers(self, Keyspace keys, const Change* change) noexcept nogil:
        return Status.OK

    cdef int64_t footprint(self, const Element* element, Slice name) noexcept nogil:
        cdef int64_t total = 2
        cdef size_t i
        # Of concurrent writes only one shows.
        for i in range(element.size):
            total = max(total, self.value_footprint(element.dots[i].value))
        return total

    cdef int64_t value_footprint(self, Slice value) noexcept nogil:
        return text_footprint(value)

    cdef int64_t table_footprint(self, uint64_t count) noexcept nogil:
        return 24 * count if count > 512 and TRAITS[self.kind].named else 0

    cdef int put_value(self, const Element* element, Buffer* into) noexcept nogil:
        cdef char text[SHOWN_BYTES]
        cdef Slice value
        show_element(element, text, &value)
        return put_slice(into, value)

    cdef bint is_trace(self, Slice value) noexcept nogil:
        return False

    cdef tuple decoded(self, Slice name, Slice value):
        return slice_bytes(name), slice_bytes(value)

    cdef tuple encoded(self, bytes name, bytes value):
        return name, value

    cdef int read_whole(self, Keyspace keys, Slice key, size_t limit, Buffer* into) noexcept nogil:
        return self.put_held(keys, NULL, limit, into) or <int>Status.ERR_TOO_LARGE

    cdef int write_whole(self, Keyspace keys, Slice key, Reader* pairs) noexcept nogil:
        return Status.ERR_DECODE

    cdef int put_held(self, Keyspace keys, const Replacement* only, size_t limit, Buffer* into) noexcept nogil:
        return 1

    cdef int put_edits(self, Keyspace keys, const Change* change, Buffer* into) noexcept nogil:
        return 1

    cdef object value(self, Keyspace keys, int64_t bytes_max):
        raise NotImplementedError(f"the type {self.name} has no `value`")

    cdef bytes shown_name(self, Slice name):
        return slice_bytes(name)

    cdef object shown_value(self, Slice value):
        return slice_bytes(value)

    cdef dict edited_values(self, Keyspace keys, const Change* change):
        return None

    cdef object mirrored_summary(self, Keyspace keys):
        return None

    cdef bytes mirrored_with(self, Slice name):
        return None

    cdef bytes restamped_name(self, bytes name, restamper):
        return restamper.position(name) if TRAITS[self.kind].positional else name

    cdef bytes restamped_value(self, const ElementDot* write, restamper):
        return None

    cdef tuple path_of(self, bytes name):
        return (b"[" + name,)

    cdef bytes name_of(self, tuple path):
        return path[0][1:]


cdef int64_t integer_footprint(int64_t number) noexcept nogil:
    return 2 if -(1 << 15) <= number < 1 << 15 else 4 if -(1LL << 31) <= number < 1LL << 31 else 8


cdef int64_t text_footprint(Slice text) noexcept nogil:
    cdef int64_t number
    return integer_footprint(number) if parse_integer(text, &number) else <int64_t>text.size + 2


cdef int64_t writes_footprint(const Element* element) noexcept nogil:
    cdef int64_t total = 2
    cdef size_t i
    for i in range(element.size):
        total += text_footprint(element.dots[i].value)
    return total
