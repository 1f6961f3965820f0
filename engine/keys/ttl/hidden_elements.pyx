"""The names of hidden elements; see hidden_elements.pxd."""

from libc.stdint cimport int64_t, uint8_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.kind_traits cimport DATA_TYPES, element_name_fits
from everwrite.crdt.state cimport (
    ARCHIVED_NAME, ARCHIVED_RUN, EMPTY_TAG, HIDDEN_WRITE, KINDS_MAX, KIND_SET, KIND_STRING, ROLE_CLAIM, ROLE_SEALED_RUN,
    SHOWN_KINDS, TAG_AT, Element,
)
from everwrite.keys.data_type cimport DataType
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_next
from everwrite.util.coding cimport Buffer, Slice, put_u64_big, put_u8, slice_of

import struct


cdef bint can_hide(int kind) noexcept nogil:
    return kind < KINDS_MAX and SHOWN_KINDS >> kind & 1


cdef class HiddenPart(DataType):
    """The row of KIND_HIDDEN in the table of kinds."""

    part_of, traits = KIND_STRING, "counters hidden"

    cdef bint name_fits(self, Slice name) noexcept nogil:
        if name.size == ARCHIVED_NAME and name.data[0] == ARCHIVED_RUN:
            return name.data[TAG_AT] ^ EMPTY_TAG in (ROLE_SEALED_RUN, ROLE_CLAIM)
        cdef size_t at = TAG_AT if name.size and name.data[0] == HIDDEN_WRITE else 0
        cdef int kind = 0 if name.size <= at else name.data[at] & ~EMPTY_TAG if at else name.data[0]
        return can_hide(kind) and element_name_fits(kind, slice_of(name.data + at + 1, name.size - at - 1))

    cdef int format_of(self, Slice name) noexcept nogil:
        cdef int tag = name.data[<int>TAG_AT if name.data[0] >= ARCHIVED_RUN else 0]
        return <int>KIND_SET if tag & EMPTY_TAG else tag

    cdef bint counts(self, Slice name) noexcept nogil:
        return name.data[0] != HIDDEN_WRITE or name.data[TAG_AT] < EMPTY_TAG

    cdef bint is_item(self, Slice name) noexcept nogil:
        return False

    cdef int64_t footprint(self, const Element* element, Slice name) noexcept nogil:
        return 1

    cdef bytes restamped_name(self, bytes name, restamper):
        cdef size_t at = TAG_AT if name[0] >= ARCHIVED_RUN else 0
        start, rest = name[: at + 1], name[at + 1 :]
        if at:
            timestamp = restamper.timestamp(0, int.from_bytes(name[9:at]))
            start = name[:1] + restamper.origin_field(name[1:9]) + timestamp.to_bytes(8) + name[at : at + 1]
        if name[0] != ARCHIVED_RUN:
            return start + (<DataType>DATA_TYPES[<int>name[at] & ~EMPTY_TAG]).restamped_name(rest, restamper)
        creator, since, upto, until = struct.unpack(">8sQQq", rest)
        times = restamper.timestamp(0, since), restamper.timestamp(0, upto), min(until, restamper.ended_by)
        return start + restamper.origin_field(creator) + struct.pack(">QQq", *times)


cdef class EndedStatePart(DataType):
    """The row of KIND_ENDED, whose elements release 0.6 has written. They are never read, and compaction drops them."""

    part_of = KIND_STRING

    cdef bint counts(self, Slice name) noexcept nogil:
        return False

    cdef bint is_item(self, Slice name) noexcept nogil:
        return False


cdef int put_place(Buffer* into, int area, Dot place) noexcept nogil:
    return put_u8(into, <uint8_t>area) or put_u64_big(into, place.origin) or put_u64_big(into, place.timestamp)


cdef int seek_hidden(Walk* walk, int area, Dot place) noexcept nogil:
    walk.started, walk.edge.size = False, walk.prefix.size
    return put_place(&walk.edge, area, place) if place.origin else put_u8(&walk.edge, <uint8_t>area)


cdef int next_hidden(Keyspace keys, Walk* walk, int area, Slice* name) noexcept nogil:
    cdef int status = walk_next(walk, keys.lsm, name)
    return status if status <= 0 else name.data[0] == area
