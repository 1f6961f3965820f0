"""Sets of partitions: ranges of whole leaves of the Merkle tree.

Thread safety: a `PartitionSet` never changes; a `LeafSet` has its owner's lock.
"""

from libc.stdint cimport uint8_t

from everwrite.crdt.digest cimport LEAF_BITS
from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.crdt.placement cimport PlacementRule
from everwrite.crdt.state cimport SPACE_USER
from everwrite.util.coding cimport Slice, slice_of


cdef class PartitionSet:
    cdef readonly bytes bitmap
    cdef readonly int bits
    cdef const uint8_t* words           # into `bitmap`
    cdef PlacementRule placement
    cdef KeyFilter ignored              # of a claim: the keys that it is not about, or None

    cdef inline bint has(self, size_t partition) noexcept nogil:
        return self.words[partition >> 3] >> (partition & 7) & 1

    cdef inline bint has_leaf(self, size_t leaf) noexcept nogil:
        return self.has(leaf >> (LEAF_BITS - self.bits))

    cdef inline bint has_entry(self, Slice entry_key) noexcept nogil:
        """Of the entry key of a head. What is no user's key is part of every set."""
        return entry_key.data[0] != SPACE_USER or self.has(
            self.placement.partition(slice_of(entry_key.data + 1, entry_key.size - 1), self.bits)
        )


cdef struct LeafSet:
    # Some leaves. All zero: none.
    uint8_t* words              # a bit for each leaf, or NULL for none


cdef inline bint leaf_set_has(const LeafSet* leaves, size_t leaf) noexcept nogil:
    return leaves.words != NULL and leaves.words[leaf >> 3] >> (leaf & 7) & 1

cdef void leaf_set_free(LeafSet* leaves) noexcept nogil
# Put a range of leaves in, or take it out. OK or ERR_MEMORY.
cdef int leaf_set_put(LeafSet* leaves, size_t first, size_t count, bint value) noexcept nogil
cdef bytes leaf_set_bytes(const LeafSet* leaves)                # empty for none
cdef int leaf_set_load(LeafSet* leaves, bytes words) except -1

cdef PartitionSet partition_set(object bitmap, int bits, PlacementRule placement)        # None for None: all partitions
