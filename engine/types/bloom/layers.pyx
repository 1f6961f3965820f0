"""Parameters and layers; see layers.pxd."""

from libc.math cimport frexp, ldexp
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from everwrite.types.bloom.fingerprints cimport WIDTH_MAX
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, get_u64, get_varint, put_u64, put_varint, reader_left, reader_of, slice_of,
)
from everwrite.util.hashing cimport hash64

cdef extern from *:
    # All regions together stay below this multiple of the requested error rate. The promise is 1.5.
    const double FILTER_ERROR_BUDGET "1.4"

cdef enum:
    SHARES_MIN = 3              # of that budget; so a cluster can grow to three regions without longer fingerprints
    LAYER_DEPTH_STEP = 2        # a lookup reads one block of each layer, and empty blocks cost nothing
    # Fingerprints are so much longer after a filter has moved to the layers of a larger, concurrent reservation, for
    # the first time and the second. Each further move adds a bit, and 1.4 * (1 + 1/16 + 1/256 + 1/512 + ...) < 1.5.
    FIRST_MOVE_BITS = 4
    SECOND_MOVE_BITS = 8
    DEPTH_BITS = 5              # with which a block's name begins


cdef FilterParameters default_parameters() noexcept nogil:
    return FilterParameters(0.01, 100, 2, 100, 0)


cdef bint parameters_fit(const FilterParameters* parameters) noexcept nogil:
    return (
        FILTER_ERROR_RATE_MIN <= parameters.error_rate < 1
        and 0 < parameters.capacity <= FILTER_CAPACITY_MAX
        and parameters.expansion >= 0
    )


cdef int parameters_encode(const FilterParameters* parameters, Buffer* into) noexcept nogil:
    cdef uint64_t rate_bits
    memcpy(&rate_bits, &parameters.error_rate, sizeof(rate_bits))
    return put_u64(into, rate_bits) or put_varint(into, parameters.capacity) or put_varint(into, parameters.expansion)


cdef bint parameters_decode(Slice value, FilterParameters* parameters) noexcept nogil:
    cdef Reader r = reader_of(value)
    cdef uint64_t rate_bits = get_u64(&r)
    memcpy(&parameters.error_rate, &rate_bits, sizeof(rate_bits))
    parameters.capacity = <int64_t>get_varint(&r)
    parameters.expansion = <int64_t>get_varint(&r)
    parameters.least_capacity, parameters.other_capacities = parameters.capacity, 0
    return not r.failed and reader_left(&r) == 0 and parameters_fit(parameters)


cdef void parameters_join(FilterParameters* mine, const FilterParameters* theirs) noexcept nogil:
    if theirs.capacity != mine.capacity and theirs.capacity != mine.least_capacity:
        mine.other_capacities += 1
    mine.error_rate = min(mine.error_rate, theirs.error_rate)
    mine.capacity = max(mine.capacity, theirs.capacity)
    mine.expansion = max(mine.expansion, theirs.expansion)
    mine.least_capacity = min(mine.least_capacity, theirs.least_capacity)


cdef FilterParameters parameters_of_layer(int depth, int width) noexcept nogil:
    cdef FilterParameters parameters = default_parameters()
    parameters.error_rate = max(ldexp(BLOCK_ITEMS_MIN, -width), FILTER_ERROR_RATE_MIN)
    parameters.capacity = parameters.least_capacity = min(<int64_t>BLOCK_ITEMS_MIN << depth, FILTER_CAPACITY_MAX)
    return parameters


cdef inline uint64_t _block_items(double error_rate, int* width) noexcept nogil:
    """How many fingerprints, and of which width, give a block this error rate."""
    cdef int exponent
    cdef double fraction = frexp(error_rate, &exponent)
    width[0] = 10 - exponent
    return <uint64_t>(2 * BLOCK_ITEMS_MIN * fraction)


cdef inline int _depth_for(uint64_t capacity, uint64_t block_items) noexcept nogil:
    cdef int depth = 0
    while block_items << depth < capacity:
        depth += 1
    return depth


cdef inline int _first_depth(const FilterParameters* parameters, uint64_t block_items, int* move_bits) noexcept nogil:
    """With a larger capacity than it began with, a region spends each layer's share again: `move_bits` shrink those."""
    cdef int depth = _depth_for(parameters.capacity, block_items)
    if parameters.other_capacities == 0:
        return depth
    cdef int least = _depth_for(parameters.least_capacity, block_items)
    if depth <= least + LAYER_DEPTH_STEP:
        return least    # one more layer costs less
    move_bits[0] = FIRST_MOVE_BITS
    if parameters.other_capacities > 1:
        move_bits[0] = SECOND_MOVE_BITS + parameters.other_capacities - 2
    return depth


cdef Layer layer_for(const FilterParameters* parameters, uint64_t items, uint32_t region_count) noexcept nogil:
    cdef Layer layer
    cdef uint64_t block_items, end = 0, shares = SHARES_MIN
    cdef double share = parameters.error_rate * FILTER_ERROR_BUDGET / SHARES_MIN
    cdef int index = 0, move_bits = 0
    if parameters.expansion == 0:
        layer.depth = _depth_for(parameters.capacity, _block_items(parameters.error_rate, &layer.width))
        layer.room = parameters.capacity - min(items, <uint64_t>parameters.capacity)
        return layer
    while end <= items:
        block_items = _block_items(share / ((index + 1.0) * (index + 2.0)), &layer.width)
        layer.depth = layer.depth + LAYER_DEPTH_STEP if index else _first_depth(parameters, block_items, &move_bits)
        if layer.depth > LAYER_DEPTH_MAX:
            layer.depth, layer.width, layer.room = LAYER_DEPTH_MAX, WIDTH_MAX, 1ULL << 62
            return layer
        end += block_items << layer.depth
        index += 1
    # More regions only lengthen the fingerprints, so that all regions agree where a layer ends.
    while shares < region_count:
        shares *= 2
        layer.width += 1
    layer.width, layer.room = min(layer.width + move_bits, <int>WIDTH_MAX), end - items
    return layer


# Part of the format.
cdef ItemHash item_hash(Slice item) noexcept nogil:
    return ItemHash(hash64(item, 0x2d358dccaa6c78a5ULL), hash64(item, 0x8bb84b93962eacc9ULL))


cdef Slice block_name(int depth, uint64_t block, uint8_t* space) noexcept nogil:
    cdef uint64_t aligned = (<uint64_t>(depth + 1) << depth | block) << (64 - DEPTH_BITS - depth)
    cdef size_t i
    for i in range(BLOCK_NAME_MAX):
        space[i] = <uint8_t>(aligned >> (56 - 8 * i))
    return slice_of(space, (DEPTH_BITS + depth + 7) >> 3)


cdef int block_of_name(Slice name, uint64_t* block) noexcept nogil:
    cdef uint64_t aligned = 0
    cdef size_t i
    cdef int depth = (name.data[0] >> (8 - DEPTH_BITS)) - 1 if name.size else -1
    if depth < 0 or name.size != <size_t>(DEPTH_BITS + depth + 7) >> 3:
        return -1
    for i in range(name.size):
        aligned |= <uint64_t>name.data[i] << (56 - 8 * i)
    block[0] = aligned << DEPTH_BITS >> 1 >> (63 - depth)
    return depth if aligned << (DEPTH_BITS + depth) == 0 else -1
