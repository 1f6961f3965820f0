"""The number of distinct items; see cardinality.pxd."""

from libc.math cimport llround
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport qsort

from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.state cimport Element, Kind, Tally, head_find
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.bloom.fingerprints cimport FingerprintRun, fingerprints_decode, fingerprints_open
from everwrite.types.bloom.layers cimport BLOCK_NAME_MAX, LAYER_DEPTH_MAX, block_name, block_of_name
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_reserve, put_bytes
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status

cdef extern from *:
    """
    typedef struct { uint64_t low, high, store; int64_t items; } EwCardinality;
    static __thread EwCardinality ew_cardinalities[64];
    """
    # Recent results, tagged with the checksum of the filter's elements, so that no write has to invalidate one.
    ctypedef struct EwCardinality:
        uint64_t low
        uint64_t high
        uint64_t store
        int64_t items
    EwCardinality ew_cardinalities[64]

cdef enum:
    SAMPLED_MAX = 4096      # fingerprints, on average; at least half as many are sampled
    FINGERPRINT_BYTES_MAX = 32      # with its dot, in a run of its own


cdef struct HashRange:
    # The values of the first 64 bits of the hashes that have a fingerprint.
    uint64_t first
    uint64_t last
    bint repeats


cdef int _sample_block(
    const Element* element, int depth, uint64_t block, uint64_t last, Buffer* decoded, Buffer* sample
) noexcept nogil:
    cdef FingerprintRun run
    cdef HashRange found
    cdef size_t i, j
    for i in range(element.size):
        if not fingerprints_open(element.dots[i].value, &run):
            continue
        if buffer_reserve(decoded, run.count * sizeof(uint64_t)) < 0:
            return Status.ERR_MEMORY
        for j in range(fingerprints_decode(&run, <uint64_t*>decoded.data)):
            found.first = block << 1 << (63 - depth) | (<uint64_t*>decoded.data)[j] << (64 - run.width) >> depth
            found.last = found.first | ~0ULL >> depth >> run.width
            found.repeats = run.repeats
            if found.first <= last and put_bytes(sample, &found, sizeof(found)):
                return Status.ERR_MEMORY
    return Status.OK


cdef int _sample_layer(Keyspace keys, int depth, uint64_t last, Buffer* decoded, Buffer* sample) noexcept nogil:
    """Append the ranges that begin up to the hash `last`."""
    cdef uint8_t space[BLOCK_NAME_MAX]
    cdef Slice name = block_name(depth, 0, space)
    cdef uint64_t block
    cdef Walk walk
    cdef int status = keys.walk_elements(Kind.KIND_BLOOM, &walk) or put_bytes(&walk.edge, name.data, name.size)
    while status >= 0 and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        if block_of_name(name, &block) != depth or block << 1 << (63 - depth) > last:
            break
        status = walk_element(&walk, keys.lsm, &keys.element)
        status = status or _sample_block(&keys.element, depth, block, last, decoded, sample)
    walk_free(&walk, keys.lsm)
    return min(status, 0)


cdef int _compare_hash_ranges(const void* one, const void* other) noexcept nogil:
    """A range comes before those within it."""
    cdef const HashRange* a = <const HashRange*>one
    cdef const HashRange* b = <const HashRange*>other
    if a.first != b.first:
        return -1 if a.first < b.first else 1
    return <int>(a.last < b.last) - <int>(a.last > b.last)


cdef int64_t _corrected_count(uint64_t tallied, int halvings, HashRange* sample, size_t count) noexcept nogil:
    """Fingerprints of one item differ in their length, so the shortest one's range includes the others."""
    cdef size_t i, outer = 0, distinct = 0, counted = 0
    if count == 0:
        return tallied
    qsort(sample, count, sizeof(HashRange), _compare_hash_ranges)
    for i in range(count):
        counted += not sample[i].repeats
        if i == 0 or sample[i].first > sample[outer].last:
            outer, distinct = i, distinct + 1
    if distinct >= counted:
        return tallied + ((distinct - counted) << halvings)
    return llround(<double>tallied * distinct / counted)


cdef int64_t filter_cardinality(Keyspace keys) noexcept nogil:
    cdef Tally tally = head_find(&keys.head, Kind.KIND_BLOOM).tally
    cdef uint64_t store = hash64(keys.loaded_key(), keys.lsm.seed ^ keys.own_origin)
    cdef EwCardinality* cached = &ew_cardinalities[store & 63]
    if cached.low == keys.head.sum.low and cached.high == keys.head.sum.high and cached.store == store:
        return cached.items
    cdef Buffer decoded, sample
    cdef int depth, halvings = 0, status = Status.OK
    # The size also bounds the repeats.
    while max(tally.items, tally.size // FINGERPRINT_BYTES_MAX) >> halvings > SAMPLED_MAX:
        halvings += 1
    buffer_init(&decoded)
    buffer_init(&sample)
    for depth in range(LAYER_DEPTH_MAX + 1):
        if tally.marks >> depth & 1:
            status = status or _sample_layer(keys, depth, ~0ULL >> halvings, &decoded, &sample)
    if status == Status.OK:
        cached.low, cached.high, cached.store = keys.head.sum.low, keys.head.sum.high, store
        cached.items = _corrected_count(
            tally.items, halvings, <HashRange*>sample.data, sample.size // sizeof(HashRange)
        )
    buffer_free(&decoded)
    buffer_free(&sample)
    return status if status < 0 else cached.items
