"""The parameters of a filter, the layers that they lead to, and the names of a layer's blocks.

A layer of depth d has 2^d blocks. The first d bits of an item's hash are its block, and the next ones its fingerprint.
So a stored item adds 2^-(depth + width) to the error rate, and the rates of merged filters add up.

The error budget: the layer of an add depends on how many items its region sees. That number rises with each of the
region's adds, whichever node makes them, so a region fills each layer at most once. A full layer i costs
1 / ((i + 1)(i + 2)) of a region's share, and these fractions sum to 1. A region that learns of a much larger
reservation begins again with its layers, and pays for them from a small reserve.
docs/internals/formats/bloom.md has the bytes.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from everwrite.util.coding cimport Buffer, Slice, slice_of

cdef extern from *:
    const double FILTER_ERROR_RATE_MIN "1e-12"
    const int64_t FILTER_CAPACITY_MAX "100000000000LL"


cdef enum:
    LAYER_DEPTH_MAX = 30
    BLOCK_NAME_MAX = 5
    BLOCK_ITEMS_MIN = 512       # a full layer has between one and two times as many in a block


cdef struct FilterParameters:
    double error_rate
    int64_t capacity
    int64_t expansion           # 0: it does not scale
    # Of concurrent creations; not stored.
    int64_t least_capacity
    int other_capacities        # rises whenever a join raises `capacity`


cdef struct Layer:
    int depth
    int width
    uint64_t room               # items that may still be added to it


cdef struct ItemHash:
    uint64_t first
    uint64_t second


cdef FilterParameters default_parameters() noexcept nogil
cdef bint parameters_fit(const FilterParameters* parameters) noexcept nogil
cdef int parameters_encode(const FilterParameters* parameters, Buffer* into) noexcept nogil
cdef bint parameters_decode(Slice value, FilterParameters* parameters) noexcept nogil
# Of concurrent creations: the lower error rate, and the larger capacity and expansion.
cdef void parameters_join(FilterParameters* mine, const FilterParameters* theirs) noexcept nogil
# For a filter of which a delete has left only blocks: at least as strict as those that led to this layer.
cdef FilterParameters parameters_of_layer(int depth, int width) noexcept nogil

# Where a filter with so many items puts the next one. `room` is 0 if it does not scale, and is full.
cdef Layer layer_for(const FilterParameters* parameters, uint64_t items, uint32_t region_count) noexcept nogil

cdef ItemHash item_hash(Slice item) noexcept nogil
cdef Slice block_name(int depth, uint64_t block, uint8_t* space) noexcept nogil     # `space` has BLOCK_NAME_MAX bytes
cdef int block_of_name(Slice name, uint64_t* block) noexcept nogil                  # its depth; -1: it names no block


cdef inline Slice parameters_name() noexcept nogil:
    return slice_of(<const char*>b"\0", 1)


cdef inline bint is_parameters_name(Slice name) noexcept nogil:
    return name.size == 1 and name.data[0] == 0


cdef inline uint64_t hash_block(ItemHash hashed, int depth) noexcept nogil:
    return hashed.first >> 1 >> (63 - depth)


cdef inline uint64_t hash_fingerprint(ItemHash hashed, int depth, int width) noexcept nogil:
    return (hashed.first << depth | hashed.second >> 1 >> (63 - depth)) >> (64 - width)
