"""Sorted sets in the table of kinds; see keys/data_type.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.join cimport Seen
from everwrite.crdt.scores cimport SCORE_SIZE, element_score, score_of, store_score
from everwrite.crdt.state cimport Element, element_decode
from everwrite.keys.data_type cimport DataType, integer_footprint, text_footprint
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.order_index cimport make_order_key, order_place
from everwrite.keys.ranks cimport rank_note
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_slice, empty_slice, put_slice, slice_of
from everwrite.util.status cimport Status


cdef class SortedSetType(DataType):
    """An element is a member, and its writes are scores; see crdt/scores.pxd."""

    name, event_name, value_bytes, packed_max = "sorted set", "zset", SCORE_SIZE, 16
    traits = "counters conditions named coalesced scored indexed ranked large listed"
    rule = "sorted set: per member, the newest score that no remove has seen, plus its increments"

    cdef int before_join(self, Keyspace keys, bint live, const Seen* seen) noexcept nogil:
        if live:
            keys.order.score_before = element_score(&keys.element)
        return Status.OK

    cdef int reindex(self, Keyspace keys, bint live) noexcept nogil:
        cdef double score = 0.0
        cdef int status = Status.OK
        if live:
            if element_decode(&keys.element, buffer_slice(&keys.encoded)) < 0:
                return Status.ERR_MEMORY
            score = element_score(&keys.element)
            if keys.order.listed_before and score == keys.order.score_before:
                return Status.OK
        if keys.order.listed_before:
            status = make_order_key(keys, keys.order.score_before, keys.name)
            status = status or keys.lsm.remove(buffer_slice(&keys.order.order_key))
            status = status or rank_note(keys, self.kind, order_place(keys), -1)
        if live and status >= 0:
            status = make_order_key(keys, score, keys.name)
            status = status or keys.lsm.put(buffer_slice(&keys.order.order_key), empty_slice())
            status = status or rank_note(keys, self.kind, order_place(keys), 1)
        return status

    cdef int64_t footprint(self, const Element* element, Slice name) noexcept nogil:
        cdef double score = element_score(element)
        cdef bint is_integer = -1e18 < score < 1e18 and score == <int64_t>score
        return text_footprint(name) + (integer_footprint(<int64_t>score) if is_integer else 8)

    cdef int64_t table_footprint(self, uint64_t count) noexcept nogil:
        return 64 * count if count > 128 else 0

    cdef int put_value(self, const Element* element, Buffer* into) noexcept nogil:
        cdef uint8_t score[SCORE_SIZE]
        store_score(score, element_score(element))
        return put_slice(into, slice_of(score, SCORE_SIZE))

    cdef tuple decoded(self, Slice name, Slice value):
        return slice_bytes(name), repr(score_of(value)).encode()

    cdef tuple encoded(self, bytes name, bytes value):
        cdef uint8_t stored[SCORE_SIZE]
        cdef double score = float(value)
        if score != score:
            raise ValueError("a score must be a number")
        store_score(stored, score)
        return name, <bytes>stored[:SCORE_SIZE]

    cdef object shown_value(self, Slice value):
        return score_of(value)
