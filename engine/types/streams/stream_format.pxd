"""Stream IDs, and the names of a stream's elements. docs/internals/formats/stream.md describes the bytes."""

from libc.stdint cimport UINT64_MAX, uint8_t, uint32_t, uint64_t

from everwrite.util.coding cimport Buffer, Slice, empty_slice, load_u64_big, put_bytes, slice_of, store_u32_big


cdef struct StreamId:
    uint64_t ms
    uint64_t seq


cdef enum StreamTag:
    # The first byte of an element's name.
    STREAM_SUMMARY = 0
    STREAM_ENTRY = 1
    STREAM_GROUP = 2
    STREAM_CONSUMER = 3
    STREAM_PENDING = 4
    STREAM_ACKNOWLEDGED = 5


cdef enum:
    STREAM_ID_BYTES = 16
    REFERENCE_BYTES = 24       # ID, writer
    ENTRY_NAME_BYTES = 25      # tag, reference
    TWO_NUMBERS_BYTES = 16     # a consumer's value, and the start of a pending entry's


cdef inline StreamId stream_id(uint64_t ms, uint64_t seq) noexcept nogil:
    cdef StreamId made
    made.ms = ms
    made.seq = seq
    return made


cdef inline StreamId id_max() noexcept nogil:
    return stream_id(UINT64_MAX, UINT64_MAX)


cdef inline bint id_less(StreamId a, StreamId b) noexcept nogil:
    return a.ms < b.ms or (a.ms == b.ms and a.seq < b.seq)


cdef inline bint id_equal(StreamId a, StreamId b) noexcept nogil:
    return a.ms == b.ms and a.seq == b.seq


cdef inline StreamId id_higher(StreamId a, StreamId b) noexcept nogil:
    return b if id_less(a, b) else a


cdef inline StreamId id_lower(StreamId a, StreamId b) noexcept nogil:
    return a if id_less(a, b) else b


cdef inline bint id_increment(StreamId* at) noexcept nogil:
    """False if there is no greater ID."""
    at.seq += 1
    at.ms += at.seq == 0
    return at.ms != 0 or at.seq != 0


cdef inline bint id_decrement(StreamId* at) noexcept nogil:
    """False if there is no smaller ID."""
    at.ms -= at.seq == 0
    at.seq -= 1
    return not id_equal(at[0], id_max())


cdef inline void store_ordered(uint8_t* at, uint64_t value) noexcept nogil:
    store_u32_big(at, <uint32_t>(value >> 32))
    store_u32_big(at + 4, <uint32_t>value)


cdef inline void store_id(uint8_t* at, StreamId value) noexcept nogil:
    store_ordered(at, value.ms)
    store_ordered(at + 8, value.seq)


cdef inline StreamId load_id(const uint8_t* at) noexcept nogil:
    return stream_id(load_u64_big(at), load_u64_big(at + 8))


cdef inline void store_entry_name(uint8_t* at, StreamId entry, uint64_t writer) noexcept nogil:
    at[0] = STREAM_ENTRY
    store_id(at + 1, entry)
    store_ordered(at + 1 + STREAM_ID_BYTES, writer)


cdef inline int put_scope(Buffer* into, Slice name) noexcept nogil:
    """Append a name behind its length, so that it is no prefix of another."""
    cdef uint8_t size[4]
    store_u32_big(size, <uint32_t>name.size)
    return put_bytes(into, size, 4) or put_bytes(into, name.data, name.size)


cdef inline Slice pending_owner(Slice value) noexcept nogil:
    """The consumer in a value of a pending entry."""
    if value.size <= TWO_NUMBERS_BYTES:
        return empty_slice()
    return slice_of(value.data + <size_t>TWO_NUMBERS_BYTES, value.size - TWO_NUMBERS_BYTES)


cdef inline bint stream_name_valid(Slice name) noexcept nogil:
    if name.size == 0:
        return False
    if name.data[0] == STREAM_SUMMARY:
        return name.size == 1
    return name.data[0] != STREAM_ENTRY or name.size == ENTRY_NAME_BYTES
