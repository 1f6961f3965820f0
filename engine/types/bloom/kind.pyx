"""Bloom filters in the table of kinds; see keys/data_type.pxd."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Element, Tally
from everwrite.keys.data_type cimport DataType
from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.bloom.cardinality cimport filter_cardinality
from everwrite.types.bloom.fingerprints cimport FingerprintRun, fingerprints_open
from everwrite.types.bloom.layers cimport FilterParameters, block_of_name, is_parameters_name, parameters_decode
from everwrite.util.coding cimport Slice


cdef class BloomType(DataType):
    """An element is a block of fingerprints, or the parameters; see filters.pxd."""

    name, redis_name, traits = "bloom", "MBbloom--", "joined large tallied recent"
    sketch, foreign = "Bloom filter", ("bf", "BF.")
    rule = "Bloom filter: the union of all additions that no delete has seen; the value is their number"

    cdef bint name_fits(self, Slice name) noexcept nogil:
        cdef uint64_t block
        return is_parameters_name(name) or block_of_name(name, &block) >= 0

    cdef bint value_fits(self, Slice value) noexcept nogil:
        cdef FingerprintRun run
        cdef FilterParameters parameters
        return fingerprints_open(value, &run) or parameters_decode(value, &parameters)

    cdef Tally tally(self, Slice name, const Element* element) noexcept nogil:
        cdef Tally tally = Tally(0, 0, 0)
        cdef FingerprintRun run
        cdef uint64_t block
        cdef size_t i
        cdef int depth = block_of_name(name, &block)
        for i in range(element.size):
            tally.size += sizeof(Dot) + 1 + element.dots[i].value.size
            if depth >= 0 and fingerprints_open(element.dots[i].value, &run):
                tally.items += 0 if run.repeats else run.count
                tally.marks = 1ULL << depth
        return tally

    cdef int64_t footprint(self, const Element* element, Slice name) noexcept nogil:
        cdef int64_t total = 2
        cdef size_t i
        for i in range(element.size):
            total += element.dots[i].value.size
        return total

    cdef object value(self, Keyspace keys, int64_t bytes_max):
        cdef int64_t items = filter_cardinality(keys)
        keys.errors.check(<int>min(items, 0))
        return items
