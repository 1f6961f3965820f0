"""Hashes and the TTLs of their fields in the table of kinds; see keys/data_type.pxd."""

from libc.stdint cimport int64_t

from everwrite.crdt.join cimport Seen
from everwrite.crdt.state cimport KIND_MAP, Element, ElementDot, element_decode, rows_sum, wide_t
from everwrite.crdt.ttl.field_expiry cimport (
    FIELD_CONTINUES, FIELD_PERSISTS, FIELD_TTL_BYTES, field_deadline, put_field_index_key, ttl_deadline,
)
from everwrite.crdt.ttl.lifetimes cimport newest_added, timestamp_at
from everwrite.keys.conflicts cimport RULE_EXPIRY, Written, note_part
from everwrite.keys.data_type cimport DataType, text_footprint
from everwrite.keys.delete_wins cimport YIELDING_MANIFEST_VERSION
from everwrite.keys.elements cimport put_written
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_slice, empty_slice, load_u64, slice_of
from everwrite.util.status cimport Status


cdef class HashType(DataType):
    """An element is a field."""

    name, event_name, unit, packed_max = "map", "hash", "fields", 128
    traits = "counters decimal expiring named coalesced large listed"
    rule = "map: per field, the newest write that no remove has seen, plus its increments"

    cdef int64_t footprint(self, const Element* element, Slice name) noexcept nogil:
        return DataType.footprint(self, element, name) + text_footprint(name)


cdef int _note_late_increments(Keyspace keys) noexcept nogil:
    """After the join of the loaded TTL element: note the field if that ends increments which were made later."""
    cdef Written ttl = Written(keys.element.dots[keys.element.size - 1].dot, True, empty_slice()), lost = ttl
    cdef wide_t total
    cdef int64_t deadline = keys.load_element(KIND_MAP, keys.name)
    if deadline <= 0 or (deadline := field_deadline(keys.lsm, keys.loaded_key(), keys.name, &keys.element)) <= 0:
        return <int>deadline
    if not rows_sum(keys.element.rows, keys.element.row_count, &total, &lost.dot):
        return Status.OK
    if lost.dot.timestamp < timestamp_at(deadline):
        return Status.OK
    keys.encoded.size = 0
    cdef int status = put_written(KIND_MAP, keys.name, &keys.element, &keys.encoded)
    lost.deleted, lost.value = False, buffer_slice(&keys.encoded)
    return status or note_part(keys, RULE_EXPIRY, KIND_MAP, &ttl, &lost)


cdef class FieldTtlPart(DataType):
    """See field_expiry.pxd, which also describes the index."""

    part_of, traits, value_bytes = KIND_MAP, "conditions ttls indexed large", 8

    cdef bint value_fits(self, Slice value) noexcept nogil:
        if value.size == FIELD_TTL_BYTES:
            return value.data[8] <= FIELD_PERSISTS | FIELD_CONTINUES
        return DataType.value_fits(self, value)

    cdef bint is_item(self, Slice name) noexcept nogil:
        return False

    cdef int before_join(self, Keyspace keys, bint live, const Seen* seen) noexcept nogil:
        keys.order.deadline_before = ttl_deadline(&keys.element)
        return Status.OK

    cdef int reindex(self, Keyspace keys, bint live) noexcept nogil:
        cdef int64_t before = keys.order.deadline_before
        cdef int64_t after = 0
        cdef Buffer* entry = &keys.order.order_key
        cdef int status = Status.OK
        if live:
            if element_decode(&keys.element, buffer_slice(&keys.encoded)) < 0:
                return Status.ERR_MEMORY
            after = ttl_deadline(&keys.element)
            # Release 0.6 cannot read a basis.
            if keys.element.size and keys.element.dots[keys.element.size - 1].value.size == FIELD_TTL_BYTES:
                keys.lsm.format_version = max(keys.lsm.format_version, <int>YIELDING_MANIFEST_VERSION)
        if before and before != after:
            keys.order.earliest_removed |= before == keys.head.field_deadline
            status = put_field_index_key(entry, keys.loaded_key(), before, keys.name)
            if status == 0:
                status = keys.lsm.remove(buffer_slice(entry))
        if after and before != after and status >= 0:
            if not 0 < keys.head.field_deadline <= after:
                keys.head.field_deadline = after
            status = put_field_index_key(entry, keys.loaded_key(), after, keys.name)
            if status == 0:
                status = keys.lsm.put(buffer_slice(entry), slice_of(NULL, 0))
            if status == 0 and keys.notes.wanted and timestamp_at(after) <= newest_added(&keys.head).timestamp:
                status = _note_late_increments(keys)
        return status

    cdef bytes restamped_value(self, const ElementDot* write, restamper):
        deadline = restamper.deadline(write.dot.timestamp, load_u64(write.value.data))
        rest = slice_bytes(write.value)[8:]
        if write.value.size == FIELD_TTL_BYTES:
            rest = rest[:1] + restamper.timestamp(0, load_u64(write.value.data + 9)).to_bytes(8, "little")
        return deadline.to_bytes(8, "little", signed=deadline < 0) + rest
