"""Bloom filters, stored as sets of fingerprints, so that their union is exact and only adds up the error rates.

An element is a block of a layer (layers.pxd), or the filter's parameters. Each write of a block is a run of
fingerprints (fingerprints.pxd), and the block holds the union of its writes. An add writes a new run that absorbs the
block's small runs, so it logs a few bytes on average, and leaves a number of runs that is logarithmic in the items.

Where a delete may be concurrent, an add of an item that is found writes its fingerprint again, as a *repeat*, so that
the item survives. Runs of repeats absorb only each other.

Invariants: a write includes the fingerprints of every write that it removes. A block can be read without any other
element. The head's tally has the fingerprints except repeats, all bytes, and a bit for the depth of each layer.
Thread safety: needs the keyspace's lock. A negative result is a `Status`.
"""

from libc.stdint cimport int64_t, uint8_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.bloom.layers cimport FilterParameters
from everwrite.util.coding cimport Slice


cdef struct FilterInfo:
    # As Redis reports them: `filters` and `capacity` are those of a filter that has grown by its expansion.
    FilterParameters parameters
    int64_t capacity
    int64_t size
    int64_t filters
    int64_t items


# 1, or 0 if the key has a filter.
cdef int op_filter_reserve(Keyspace keys, Slice key, const FilterParameters* parameters) noexcept nogil
# Add items, and set `added[i]` if item i was new. A missing filter is created with `parameters`. Returns how many items
# were handled: fewer than `count` if the filter is full. Several items need an atomic group.
cdef int64_t op_filter_add(
    Keyspace keys, Slice key, const FilterParameters* parameters, const Slice* items, size_t count, uint8_t* added
) noexcept nogil
cdef int filter_has(Keyspace keys, Slice item) noexcept nogil           # 1 or 0; the loaded key must be a filter
cdef int filter_info(Keyspace keys, FilterInfo* info) noexcept nogil    # likewise
