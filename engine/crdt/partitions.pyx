"""Sets of partitions; see partitions.pxd. docs/internals/formats/digest.md tells which leaves a partition has."""

from libc.stdint cimport uint8_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcpy

from everwrite.crdt.digest cimport LEAF_BITS, LEAVES
from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.crdt.placement cimport PlacementRule
from everwrite.util.status cimport Status

from everwrite.crdt.placement import WHOLE_KEY
from everwrite.errors import CorruptionError


cdef class PartitionSet:
    """Some of 2 ** `bits` partitions. `bitmap`: bit p & 7 of byte p >> 3 says whether partition p is among them.

    `placement` maps keys to partitions; None is the whole-key rule.
    Raises ValueError unless `bits` is 0 to 14 and the bitmap has exactly as many bits, in whole bytes.
    """

    def __init__(self, bytes bitmap not None, int bits, PlacementRule placement=None, KeyFilter ignored=None):
        if not 0 <= bits <= LEAF_BITS:
            raise ValueError(f"{bits} bits of a partition's number; it has 0 to {LEAF_BITS}")
        if len(bitmap) != (1 << bits) + 7 >> 3 or (bits < 3 and bitmap[0] >> (1 << bits)):
            raise ValueError(f"a bitmap of {len(bitmap)} bytes, which doesn't fit {1 << bits} partitions")
        self.bitmap = bitmap
        self.bits = bits
        self.ignored = ignored
        self.placement = WHOLE_KEY if placement is None else placement
        self.words = <const uint8_t*>bitmap

    def __contains__(self, size_t partition):
        return partition < <size_t>1 << self.bits and self.has(partition)

    def leaves(self):
        """The leaves of all partitions of the set, as a list in order."""
        cdef size_t leaf
        return [leaf for leaf in range(LEAVES) if self.has_leaf(leaf)]


cdef PartitionSet partition_set(object bitmap, int bits, PlacementRule placement):
    return None if bitmap is None else PartitionSet(bitmap, bits, placement)


cdef enum:
    LEAF_SET_BYTES = LEAVES // 8


cdef void leaf_set_free(LeafSet* leaves) noexcept nogil:
    free(leaves.words)
    leaves.words = NULL


cdef int leaf_set_put(LeafSet* leaves, size_t first, size_t count, bint value) noexcept nogil:
    cdef size_t i
    if leaves.words == NULL:
        if not value:
            return Status.OK
        leaves.words = <uint8_t*>calloc(1, LEAF_SET_BYTES)
        if leaves.words == NULL:
            return Status.ERR_MEMORY
    for i in range(first, first + count):
        if value:
            leaves.words[i >> 3] |= <uint8_t>(1 << (i & 7))
        else:
            leaves.words[i >> 3] &= <uint8_t>~(1 << (i & 7))
    if not value:
        for i in range(LEAF_SET_BYTES):
            if leaves.words[i]:
                return Status.OK
        # Nobody has to look into it any more.
        leaf_set_free(leaves)
    return Status.OK


cdef bytes leaf_set_bytes(const LeafSet* leaves):
    return leaves.words[:LEAF_SET_BYTES] if leaves.words != NULL else b""


cdef int leaf_set_load(LeafSet* leaves, bytes words) except -1:
    leaf_set_free(leaves)
    if words:
        if len(words) != LEAF_SET_BYTES:
            raise CorruptionError(f"a set of leaves of {len(words)} bytes; it has {LEAF_SET_BYTES}")
        leaves.words = <uint8_t*>calloc(1, LEAF_SET_BYTES)
        if leaves.words == NULL:
            raise MemoryError("out of memory for a set of leaves")
        memcpy(leaves.words, <const uint8_t*>words, LEAF_SET_BYTES)
    return 0
