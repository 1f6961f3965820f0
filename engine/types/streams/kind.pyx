"""Streams in the table of kinds; see keys/data_type.pxd."""

from libc.stdint cimport int64_t

from everwrite.crdt.change cimport dot_at
from everwrite.crdt.clock cimport dot_compare
from everwrite.crdt.join cimport Seen
from everwrite.crdt.state cimport MAX_KEY, Element
from everwrite.keys.data_type cimport DataType, text_footprint
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.streams.pending_index cimport pending_index_after, pending_index_before
from everwrite.types.streams.stream_format cimport (
    STREAM_ACKNOWLEDGED, STREAM_ENTRY, STREAM_PENDING, StreamId, load_id, stream_name_valid,
)
from everwrite.types.streams.streams cimport Summary, op_stream_load
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, Slice, get_slice, get_varint, put_u8, reader_left, reader_of
from everwrite.util.status cimport check


cdef class StreamType(DataType):
    """Its elements are the summary, the entries, and the records of consumer groups; see stream_format.pxd."""

    name, traits = "stream", "joined coalesced summary indexed ranked large listed raw"
    rule = "stream: every entry that no trim or delete has seen, by ID"

    cdef bint name_fits(self, Slice name) noexcept nogil:
        return name.size <= MAX_KEY and stream_name_valid(name)

    cdef bint counts(self, Slice name) noexcept nogil:
        return name.size != 0 and name.data[0] <= STREAM_ENTRY

    cdef bint is_item(self, Slice name) noexcept nogil:
        return name.data[0] == STREAM_ENTRY

    cdef int before_join(self, Keyspace keys, bint live, const Seen* seen) noexcept nogil:
        cdef Element* element = &keys.element
        cdef size_t i, kept = 0
        cdef int status = pending_index_before(keys, live)
        # A coalesced update replaces the summary under the same dot, where the join would keep the old value.
        if keys.coalesces_from and seen.dot_count == 1 and keys.their_element.size:
            if dot_compare(dot_at(seen.dots, 0), seen.own) == 0:
                for i in range(element.size):
                    element.dots[kept] = element.dots[i]
                    kept += dot_compare(element.dots[i].dot, seen.own) != 0
                element.size = kept
        return status

    cdef int reindex(self, Keyspace keys, bint live) noexcept nogil:
        return pending_index_after(keys, live)

    cdef int64_t footprint(self, const Element* element, Slice name) noexcept nogil:
        return DataType.footprint(self, element, name) if name.data[0] == STREAM_ENTRY else 256

    cdef int64_t value_footprint(self, Slice value) noexcept nogil:
        """Redis stores the field names of a stream once for many entries."""
        cdef Reader r = reader_of(value)
        cdef int64_t total = 8
        get_varint(&r)
        while reader_left(&r) and not r.failed:
            get_slice(&r)
            total += text_footprint(get_slice(&r))
        return total

    cdef bytes shown_name(self, Slice name):
        cdef StreamId entry = load_id(name.data + 1)
        return b"%d-%d" % (entry.ms, entry.seq)

    cdef object shown_value(self, Slice value):
        cdef Reader r = reader_of(value)
        get_varint(&r)
        fields = []
        while reader_left(&r) and not r.failed:
            fields.append(slice_bytes(get_slice(&r)))
        return fields

    cdef object mirrored_summary(self, Keyspace keys):
        """The last ID, the highest deleted one, the number of additions, and the name of the first entry."""
        cdef Summary summary
        cdef Walk walk
        cdef Slice name
        cdef bytes key = slice_bytes(keys.loaded_key())
        if not check(op_stream_load(keys, bytes_slice(key), &summary)):
            return None
        try:
            check(keys.walk_elements(self.kind, &walk) or put_u8(&walk.edge, STREAM_ENTRY))
            first = slice_bytes(name) if summary.length and check(walk_next(&walk, keys.lsm, &name)) else None
        finally:
            walk_free(&walk, keys.lsm)
        last, deleted = (summary.last.ms, summary.last.seq), (summary.max_deleted.ms, summary.max_deleted.seq)
        return last, deleted, summary.added, first

    cdef bytes mirrored_with(self, Slice name):
        return bytes([STREAM_ACKNOWLEDGED]) + slice_bytes(name)[1:] if name.data[0] == STREAM_PENDING else None
