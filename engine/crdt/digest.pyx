"""The leaves of the Merkle tree as bytes; see digest.pxd."""

from libc.stdint cimport uint8_t
from libc.stdlib cimport calloc

from everwrite.crdt.state cimport Sum
from everwrite.util.coding cimport load_u64, slice_of, store_u64

from everwrite.errors import CorruptionError


cdef Sum* leaves_new() noexcept nogil:
    return <Sum*>calloc(LEAVES, sizeof(Sum))


cdef bytes leaves_bytes(const Sum* leaves):
    result = bytearray(LEAVES * 16)
    cdef uint8_t* at = result
    cdef size_t i
    for i in range(LEAVES):
        store_u64(at + 16 * i, leaves[i].low)
        store_u64(at + 16 * i + 8, leaves[i].high)
    return bytes(result)


cdef int leaves_load(Sum* leaves, object data) except -1:
    cdef const uint8_t[:] view = data
    cdef size_t i
    if view.shape[0] != LEAVES * 16:
        raise CorruptionError(f"a digest of {view.shape[0]} bytes in a checkpoint; it must have {LEAVES * 16}")
    for i in range(LEAVES):
        leaves[i].low = load_u64(&view[16 * i])
        leaves[i].high = load_u64(&view[16 * i + 8])
    return 0


cdef bytes leaves_root(const Sum* leaves):
    cdef uint8_t root[16]
    cdef Sum sum = no_sum()
    cdef size_t i
    for i in range(LEAVES):
        sum_add(&sum, leaves[i])
    store_u64(root, sum.low)
    store_u64(root + 8, sum.high)
    return root[:16]


def partition_of(bytes key not None, int bits):
    """The partition of a user's key, 0 to 2 ** `bits` - 1: the upper `bits` (0 to 14) bits of its number of a leaf.

    This is the whole-key rule; `store.placement.partition_of` applies the rule of a store. Raises ValueError for other
    `bits`.
    """
    if not 0 <= bits <= LEAF_BITS:
        raise ValueError(f"{bits} bits of a partition's number; it has 0 to {LEAF_BITS}")
    return whole_key_partition(slice_of(<const uint8_t*>key, len(key)), bits)
