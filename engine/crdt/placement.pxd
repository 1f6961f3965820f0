"""The placement rule: which Merkle leaf, and so which partition, a key belongs to.

See docs/internals/formats/placement.md.

A key's *position* is its 64-bit hash. Under the hash-tag rule the partition bits of the position come from the key's
tag instead, and under the slot rule from its Redis Cluster slot. The other bits stay, so the keys of one tag spread
over all leaves of their partition. A key whose position differs from its hash is *displaced*.

Thread safety: immutable.
"""

cimport cython
from libc.stdint cimport uint64_t
from libc.string cimport memchr

from everwrite.crdt.buckets cimport Buckets
from everwrite.crdt.digest cimport LEAF_BITS
from everwrite.crdt.state cimport SPACE_USER
from everwrite.storage.table_format cimport KEY_HASH_SEED
from everwrite.util.coding cimport Slice
from everwrite.util.hashing cimport hash64_behind


cdef enum:
    CLUSTER_SLOT_BITS = 14


# The slot of a key in Redis Cluster.
cdef int cluster_slot(Slice key) noexcept nogil


@cython.final
cdef class PlacementRule:
    cdef readonly int bits              # of a position that come from the tag; 0: the whole-key rule
    cdef readonly bint slots            # these bits are the upper ones of the key's slot
    cdef readonly tuple pins
    cdef Buckets pinned                 # the level of a pinned prefix is its length

    cdef uint64_t _tagged_position(self, Slice key, uint64_t key_hash) noexcept nogil

    cdef inline uint64_t position(self, Slice key, uint64_t key_hash) noexcept nogil:
        """`key_hash` is the hash of the key's entry key with the tables' seed."""
        if self.slots:
            return self._tagged_position(key, key_hash)
        if self.bits == 0 or key.size == 0:
            return key_hash
        if self.pinned.count == 0 and key.data[0] != 0 and memchr(key.data, c'{', key.size) == NULL:
            return key_hash
        return self._tagged_position(key, key_hash)

    cdef inline size_t leaf(self, Slice key) noexcept nogil:
        return self.position(key, hash64_behind(SPACE_USER, key, KEY_HASH_SEED)) >> (64 - LEAF_BITS)

    cdef inline size_t partition(self, Slice key, int bits) noexcept nogil:
        """Of 2 ** `bits` partitions."""
        return self.leaf(key) >> (LEAF_BITS - bits)
