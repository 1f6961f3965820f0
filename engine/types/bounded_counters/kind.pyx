"""Bounded counters in the table of kinds; see keys/data_type.pxd."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.element_cursor cimport find_element
from everwrite.crdt.join cimport Seen
from everwrite.crdt.state cimport CREATION_NAME, GIVEN_NAME, USED_NAME, Element, element_free, element_init
from everwrite.keys.data_type cimport DataType
from everwrite.keys.elements cimport sweep_kinds
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.lsm cimport Pin, pin_init, pin_release
from everwrite.types.bounded_counters.bounded_counters cimport BoundedCounters
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, get_slice, load_u64, put_u64, put_varint, reader_left, slice_of,
)
from everwrite.util.status cimport Status


cdef class BoundedCounterType(DataType):
    """Its content is one pair: the minimum and the amount above it. The store that writes it gets the rights."""

    name, redis_name, traits, value_bytes = "bounded counter", "string", "whole rights computed", 8
    rule = "bounded counter: per creation that no delete has seen, what was added less what was used up"

    cdef bint name_fits(self, Slice name) noexcept nogil:
        return name.size == CREATION_NAME or name.size == USED_NAME or name.size == GIVEN_NAME

    cdef bint counts(self, Slice name) noexcept nogil:
        return name.size == CREATION_NAME

    cdef int has_ended(self, Keyspace keys) noexcept nogil:
        """An amount ends with its creation, which is written once: the delete of that speaks for both."""
        cdef Element creation
        cdef Pin pin
        if keys.name.size <= CREATION_NAME:
            return 0
        pin_init(&pin)
        element_init(&creation)
        cdef int found = find_element(
            keys.lsm, keys.loaded_key(), &keys.head, self.kind, slice_of(keys.name.data, CREATION_NAME),
            &keys.creation_key, &pin, &creation,
        )
        element_free(&creation)
        pin_release(&pin)
        return found if found < 0 else found == 0

    cdef int after_removal(self, Keyspace keys, Slice name) noexcept nogil:
        # No store of this release removes a creation but by a clear, which meets its amounts afterwards.
        cdef Seen nothing = Seen(NULL, 0, NULL, 0, False, Dot(0, 0))
        return sweep_kinds(keys, 1 << self.kind, &nothing, NULL) if name.size == CREATION_NAME else Status.OK

    cdef tuple decoded(self, Slice name, Slice value):
        if name.size != 8:
            return DataType.decoded(self, name, value)
        return str(<int64_t>load_u64(name.data)).encode(), str(load_u64(value.data)).encode()

    cdef tuple encoded(self, bytes name, bytes value):
        return int(name).to_bytes(8, "little", signed=True), int(value).to_bytes(8, "little")

    cdef int read_whole(self, Keyspace keys, Slice key, size_t limit, Buffer* into) noexcept with gil:
        cdef BoundedCounters counter = _counter_of(keys)
        cdef int status = Status.ERR_MEMORY if counter is None else counter.read(key)
        if status <= 0:
            return status
        cdef uint64_t minimum = <uint64_t>counter.minimum(), amount = <uint64_t>counter.value() - minimum
        return put_varint(into, 8) or put_u64(into, minimum) or put_varint(into, 8) or put_u64(into, amount) or 1

    cdef int write_whole(self, Keyspace keys, Slice key, Reader* pairs) noexcept with gil:
        cdef BoundedCounters counter = _counter_of(keys)
        cdef Slice minimum = get_slice(pairs), amount = get_slice(pairs)
        cdef int64_t total
        if reader_left(pairs) or minimum.size != 8 or amount.size != 8:
            return Status.ERR_DECODE
        if counter is None:
            return Status.ERR_MEMORY
        return min(counter.increment(key, <int64_t>load_u64(minimum.data), load_u64(amount.data), &total), 0) or 1

    cdef object value(self, Keyspace keys, int64_t bytes_max):
        cdef BoundedCounters counter = BoundedCounters(keys)
        cdef bytes key = slice_bytes(keys.loaded_key())
        return counter.value() if keys.errors.check(counter.read(bytes_slice(key))) else 0

    cdef bytes restamped_name(self, bytes name, restamper):
        # It begins with the dot of the counter's creation.
        created = restamper.timestamp(int.from_bytes(name[:8], "big"), int.from_bytes(name[8:16], "big"))
        owners = [restamper.origin_field(name[at : at + 8]) for at in range(16, len(name), 8)]
        return b"".join([restamper.origin_field(name[:8]), created.to_bytes(8, "big"), *owners])


cdef BoundedCounters _counter_of(Keyspace keys):
    """None when out of memory: native callers take no exception."""
    try:
        return BoundedCounters(keys)
    except MemoryError:
        return None
