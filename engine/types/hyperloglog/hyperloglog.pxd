"""HyperLogLog: how many different items were added, in a fixed space, to about 0.8 %.

2^14 registers of six bits in 256 elements of 64, so that an addition's delta carries one element.
A register only grows; an element's view is the maximum over its dots, register by register, and
a write's value includes what it observed. docs/internals/formats/state.md has the bytes and the hash.
"""

from libc.stdint cimport int64_t, uint8_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef enum:
    SKETCH_BITS = 14
    SKETCH_REGISTERS = 1 << SKETCH_BITS
    SKETCH_GROUP = 64                                  # registers an element
    SKETCH_GROUPS = SKETCH_REGISTERS // SKETCH_GROUP
    SKETCH_RANK_MAX = 64 - SKETCH_BITS + 1


cdef size_t sketch_add(uint8_t* registers, Slice item) noexcept nogil              # returns the item's register
cdef void sketch_pack(const uint8_t* group, uint8_t* packed) noexcept nogil        # 64 registers, 48 bytes
cdef void sketch_raise(uint8_t* group, const uint8_t* packed) noexcept nogil       # to what 48 bytes hold
cdef int64_t sketch_count(const uint8_t* registers) noexcept nogil                 # all of them
# Create a sketch of no items, as one group of zeros. 1, or 0 if the key has one.
cdef int op_sketch_create(Keyspace keys, Slice key) noexcept nogil


cdef class Sketches:
    cdef Keyspace keys
    # Registers of the operation under way; all zero between operations.
    cdef uint8_t registers[16384]

    cdef int add(self, Slice key, const Slice* items, size_t count, bint* grew) noexcept nogil
    # Of all keys together.
    cdef int count(self, const Slice* names, size_t count, int64_t* items) noexcept nogil
    cdef int merge(self, Slice key, const Slice* sources, size_t count, bint* grew) noexcept nogil
    cdef int _collect(self, Slice key) noexcept nogil
    cdef bint _grows(self, int group) noexcept nogil
    cdef void _forget(self) noexcept nogil


cdef class RedisSketches(Sketches):
    cdef bint by_default        # new sketches use it too, not only imported ones
